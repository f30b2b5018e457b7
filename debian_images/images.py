"""Root file systems of Debian releases, and the apt repositories that hosts of the lab install packages from.

Invariant: an image is named by a hash of what went into it, made once, and never written again. A base is a directory made by
mmdebstrap; a layer is the overlayfs difference that installing packages makes. A mirror is an apt repository with only the
wanted packages and what they depend on. Layers and mirrors are made anew when the distribution's package lists change.
"""

import hashlib
import os
import re
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from debian_images.shell import UserError, built_once, digest, locked, say, sh
from module_utils.neon_artifacts import COMPILER

SUITES = ("bookworm", "trixie")
# What every host has before any role runs: what a cloud image would have.
BASE_PACKAGES = [
    "systemd",
    "systemd-sysv",
    "dbus",
    "openssh-server",
    "python3",
    "python3-apt",
    "nftables",
    "iproute2",
    "iputils-ping",
    "ca-certificates",
    "sudo",
    "netbase",
    "procps",
]
# Part of every image's name: increase it when the way images are made changes.
RECIPE = "4"
# Package lists younger than this are not fetched again.
LISTS_MAX_AGE_S = 24 * 3600


@dataclass(frozen=True)
class Image:
    """The image that a host boots from.

    ``lowers`` are read-only overlayfs layers, topmost first, and ``mirror`` is the repository at /srv/apt.
    """

    suite: str
    lowers: tuple[Path, ...]
    mirror: Path | None


def default_state() -> Path:
    """Return the directory of images and the lab's disks: LAB_STATE, or ``.cache/lab`` in the clone."""
    return Path(os.environ.get("LAB_STATE") or Path(__file__).resolve().parent.parent / ".cache/lab").absolute()


class Images:
    """The store of images below one directory."""

    def __init__(self, store: Path) -> None:
        self._store = store

    def image(self, suite: str, *, install: list[str], mirror: list[str], unpack: Sequence[str] = ()) -> Image:
        """Return an image with the packages ``install`` installed and ``mirror`` installable, building what is missing.

        Packages ``unpack`` are there as files only, without their dependencies: C headers without the compiler suite.
        """
        base = self.base(suite)
        lists = self.lists(base) if install or mirror else None
        lowers = (base,) if not install or lists is None else (self._layer(base, lists, install, unpack), base)
        return Image(suite, lowers, self._mirror(lowers, lists, mirror) if mirror and lists is not None else None)

    def base(self, suite: str) -> Path:
        """Return a minimal Debian of the suite with BASE_PACKAGES."""
        if suite not in SUITES:
            raise UserError(f"there is no image for suite {suite!r}: choose one of {', '.join(SUITES)}")
        target = self._store / f"{suite}-{digest(RECIPE, suite, *BASE_PACKAGES)}"
        with built_once(target) as scratch:
            if scratch:
                say(f"building the Debian {suite} image (once; a minute on a slow machine)")
                sh("mmdebstrap", "--variant=minbase", f"--include={','.join(BASE_PACKAGES)}",
                   '--aptopt=Acquire::Languages "none"', "--dpkgopt=path-exclude=/usr/share/doc/*",
                   "--dpkgopt=path-exclude=/usr/share/man/*", "--dpkgopt=path-exclude=/usr/share/locale/*",
                   "--dpkgopt=force-unsafe-io", suite, scratch)  # fmt: skip
                _make_generic(scratch)
        return target

    def lists(self, base: Path) -> Path:
        """Return the distribution's package lists of the day, for the suite of ``base``."""
        target = Path(f"{base}.lists")
        with locked(Path(f"{target}.lock")):
            age = time.time() - target.stat().st_mtime if target.exists() else float("inf")
            if age > LISTS_MAX_AGE_S:
                scratch = Path(f"{target}.new")
                shutil.rmtree(scratch, ignore_errors=True)
                scratch.mkdir(parents=True)
                try:
                    say("fetching the distribution's package lists")
                    in_chroot([base], Path(f"{scratch}.upper"), "apt-get -q update", {scratch: "/var/lib/apt/lists"})
                except UserError as error:
                    if not target.exists():
                        raise
                    say(f"keeping package lists that are {age / 3600:.0f} hours old: {error}")
                    return target
                finally:
                    shutil.rmtree(f"{scratch}.upper", ignore_errors=True)
                shutil.rmtree(target, ignore_errors=True)
                scratch.rename(target)
                os.utime(target)
        return target

    def layer_above(self, lowers: list[Path], packages: list[str]) -> Path:
        """Return a layer with more packages.

        The image's unpacked packages lack their dependencies, so apt must not see them.
        """
        hide = r"sed -i '/^Package: postgresql-server-dev-/,/^$/d' /var/lib/dpkg/status"
        return self._install(lowers, self.lists(lowers[-1]), packages, before=f"{hide}; ")

    def _layer(self, base: Path, lists: Path, packages: list[str], unpack: Sequence[str]) -> Path:
        unpacking = f"; cd /tmp; apt-get -q download {' '.join(unpack)}; dpkg --force-depends --unpack *.deb" if unpack else ""
        return self._install([base], lists, packages, "unpack", *unpack, after=unpacking)

    def _install(
        self, lowers: list[Path], lists: Path, packages: list[str], *names: str, before: str = "", after: str = ""
    ) -> Path:
        """Return a layer with these packages installed. ``names`` tell layers with the same packages apart."""
        target = self._store / f"layer-{digest(lowers[0].name, _lists_digest(lists), *sorted(packages), *names)}"
        with built_once(target) as scratch:
            if scratch:
                say(f"installing {' '.join(packages)} into an image")
                script = f"{before}{_INSTALL}{' '.join(packages)}{after}; apt-get clean"
                in_chroot(lowers, scratch, script, {lists: "/var/lib/apt/lists"})
        return target

    def _mirror(self, lowers: tuple[Path, ...], lists: Path, packages: list[str]) -> Path:
        packages, headers = _with_build_packages(packages)
        target = self._store / f"mirror-{digest(*(path.name for path in lowers), _lists_digest(lists), *packages, *headers)}"
        with built_once(target) as scratch:
            if scratch:
                say(f"fetching {' '.join(packages)} with their dependencies")
                scratch.mkdir()
                fetch = _fetch(packages, headers)
                in_chroot(list(lowers), Path(f"{scratch}.upper"), fetch, {lists: "/var/lib/apt/lists", scratch: "/mnt"})
                _finish_mirror(scratch)
        return target

    def upgrade_mirror(self, old: str, new: str, *, installed: list[str], mirror: list[str]) -> Path:
        """Return a repository of suite ``new`` that upgrades a host of suite ``old`` with ``installed``.

        It also offers ``mirror``.
        """
        lowers = self.image(old, install=installed, mirror=[]).lowers
        packages, headers = _with_build_packages(mirror)
        target = self._store / f"mirror-{digest(lowers[0].name, new, *packages, *headers)}"
        with built_once(target) as scratch:
            if scratch:
                say(f"fetching the upgrade from {old} to {new}")
                scratch.mkdir()
                upgrade = f"sed -i s/{old}/{new}/g /etc/apt/sources.list; apt-get -q update; apt-get -qy {_FETCH} full-upgrade"
                in_chroot(list(lowers), Path(f"{scratch}.upper"), f"{upgrade}; {_fetch(packages, headers)}", {scratch: "/mnt"})
                _finish_mirror(scratch)
        return target


_INSTALL = "apt-get -qy --no-install-recommends install "
_FETCH = "--download-only -o Dir::Cache::archives=/mnt"


def _with_build_packages(packages: list[str]) -> tuple[list[str], list[str]]:
    """Return the packages with a compiler for any server among them, and the servers' headers to unpack.

    Hosts compile our libraries if the control node cannot.
    """
    headers = [name.replace("-", "-server-dev-") for name in packages if re.fullmatch(r"postgresql-\d+", name)]
    return sorted({*packages, *(COMPILER if headers else ())}), headers


def _fetch(packages: list[str], headers: list[str]) -> str:
    """Return the script that downloads the packages, and the headers without their dependencies, to /mnt."""
    script = f"{_INSTALL} {_FETCH} {' '.join(packages)}"
    return f"{script}; cd /mnt; apt-get -q download {' '.join(headers)}" if headers else script


def _finish_mirror(scratch: Path) -> None:
    """Turn apt's download directory into a repository."""
    shutil.rmtree(f"{scratch}.upper")
    shutil.rmtree(scratch / "partial", ignore_errors=True)
    (scratch / "lock").unlink(missing_ok=True)
    (scratch / "Packages").write_text("".join(index_entry(deb) for deb in sorted(scratch.glob("*.deb"))))


def index_entry(deb: Path, directory: str = ".") -> str:
    """Return a package's stanza for an apt repository's Packages file."""
    fields = sh("dpkg-deb", "--field", deb).stdout.rstrip("\n")
    checksum = hashlib.sha256(deb.read_bytes()).hexdigest()
    return f"{fields}\nFilename: {directory}/{deb.name}\nSize: {deb.stat().st_size}\nSHA256: {checksum}\n\n"


def _lists_digest(lists: Path) -> str:
    """Return a hash that changes with the distribution's packages.

    Its release files list the checksum of every package list.
    """
    return digest(*(file.read_text(errors="replace") for file in sorted(lists.glob("*Release"))))


def _make_generic(image: Path) -> None:
    """Remove the name, machine id and ssh keys, which each host gets when it is created; set dpkg and apt up for a lab."""
    for name in ("etc/hostname", "etc/resolv.conf", "etc/machine-id"):
        (image / name).unlink(missing_ok=True)
    for key in (image / "etc/ssh").glob("ssh_host_*"):
        key.unlink()
    (image / "etc/machine-id").touch()
    # Disks of the lab are disposable: dpkg need not wait for them.
    (image / "etc/dpkg/dpkg.cfg.d/lab").write_text("force-unsafe-io\n")
    # Ansible's cache_valid_time goes by this time: no list was ever fetched.
    os.utime(image / "var/lib/apt/lists", (0, 0))


def in_chroot(lowers: list[Path], upper: Path, script: str, binds: dict[Path, str]) -> str:
    """Run a script in a chroot over the image, and return its output.

    Raises UserError with the end of the output if it fails.
    """
    with chroot_command(lowers, upper, script, binds) as command:
        done = sh(*command, check=False)
    if done.returncode:
        raise UserError(f"in an image, {script!r} failed with status {done.returncode}; its last lines:\n{done.stdout[-3000:]}")
    return done.stdout


@contextmanager
def chroot_command(lowers: list[Path], upper: Path, script: str, binds: dict[Path, str]) -> Iterator[list[str]]:
    """Yield the command that runs a script in a chroot over the image, on the machine's own network.

    Its writes land in ``upper``.

    All mounts live in a private mount namespace: nothing to clean up, however this ends.
    """
    work, root = Path(f"{upper}.work"), Path(f"{upper}.root")
    for directory in (upper, work, root):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
    mounts = "".join(f"mkdir -p {root}{inside}; mount --bind {outside} {root}{inside}\n" for outside, inside in binds.items())
    setup = f"""
        mount -t overlay overlay -o lowerdir={":".join(map(str, lowers))},upperdir={upper},workdir={work} {root}
        mount -t proc proc {root}/proc
        mount --bind /dev {root}/dev
        mount -t tmpfs tmpfs {root}/run
        mount -t tmpfs tmpfs {root}/tmp
        cp -L /etc/resolv.conf {root}/tmp/resolv.conf
        touch {root}/etc/resolv.conf && mount --bind {root}/tmp/resolv.conf {root}/etc/resolv.conf
        printf '#!/bin/sh\\nexit 101\\n' > {root}/tmp/policy-rc.d; chmod 755 {root}/tmp/policy-rc.d
        touch {root}/usr/sbin/policy-rc.d && mount --bind {root}/tmp/policy-rc.d {root}/usr/sbin/policy-rc.d
        {mounts}
        exec chroot {root} /usr/bin/env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive \\
            sh -ec "$0"
    """
    try:
        yield ["unshare", "--mount", "--propagation", "private", "sh", "-ec", setup, script]
    finally:
        shutil.rmtree(work, ignore_errors=True)
        root.rmdir()
    for leftover in ("usr/sbin/policy-rc.d", "etc/resolv.conf"):
        (upper / leftover).unlink(missing_ok=True)
