"""A host with a kernel of its own: QEMU with software emulation, for what a container cannot show.

Its first boot turns the image, the host's own files and the apt mirror into one ext4 disk, which ``write`` no longer reaches.
A second disk is empty. GRUB boots the kernel that was installed last.
A power-off loses the guest's page cache, but nothing that the guest has sent to its disk.
"""

import json
import os
import platform
import shlex
import shutil
import subprocess
import time

from debian_images.shell import UserError, sh
from lab.hosts import BootFailed, Host
from lab.naming import IPV6_PREFIX
from lab.processes import kill, wait_gone, write_pid_file

_TO_BOOT = ["grub-pc-bin", "udev", "kmod", "e2fsprogs"]
#: What an image needs besides a container's packages.
PACKAGES = ["linux-image-cloud-amd64", *_TO_BOOT]
#: The same for a provider's Debian: the installer's kernel and standard system, and what Debian's cloud images add.
PROVIDER_PACKAGES = [
    "linux-image-amd64", *_TO_BOOT, "'~prequired'", "'~pimportant'", "'~pstandard'", "apparmor", "zstd",
    "cloud-init", "netplan.io", "systemd-resolved", "systemd-timesyncd", "unattended-upgrades",
]  # fmt: skip
#: With no other source than the seed on its disk, cloud-init asks no metadata service. The lab has made the host's key.
_CLOUD_INIT = """datasource_list: [NoCloud]
ssh_deletekeys: false
ssh_genkeytypes: [ed25519]
apt: {preserve_sources_list: true}
system_info: {network: {renderers: [netplan]}}
"""
_SEED = "var/lib/cloud/seed/nocloud"
_QEMU = "qemu-system-x86_64"
#: Emulated code is about 20 times slower.
_TIMEOUT_S = 900
#: With fixed addresses, the emulator reuses the code that it has translated for an earlier process.
_FOR_SPEED = "norandmaps mitigations=off init_on_alloc=0 tsc=reliable cryptomgr.notests"
_MAKE_DISK = """
    mount -t overlay overlay -o lowerdir=$LOWERS,upperdir=disk,workdir=work root
    [ -z "$MIRROR" ] || { mkdir -p root/srv/apt; mount --bind "$MIRROR" root/srv/apt; }
    systemctl --quiet --root=root enable systemd-networkd
    chroot root grub-mkimage --format=i386-pc --prefix=/ --config=/boot/lab.cfg biosdisk ext2 linux boot > grub.img
    truncate --size=16G data.img
    mke2fs -q -F -t ext4 -d root disk.new 16G
    mv disk.new disk.ext4
"""


def require_emulator() -> None:
    """Raise UserError unless this is an x86-64 machine with QEMU."""
    if platform.machine() != "x86_64":
        raise UserError("virtual hosts need an x86-64 machine: leave out --virtual")
    if shutil.which(_QEMU) is None:
        raise UserError(f"{_QEMU} is missing: apt-get install --no-install-recommends qemu-system-x86")


class VirtualHost(Host):
    """A host that is a virtual machine. Commands reach it by ssh, so they fail while it is partitioned."""

    virtual = True

    def configure(self, user_data: str | None) -> None:
        """Configure what systemd-nspawn would set up from outside. With ``user_data``, cloud-init sets the network up."""
        linux = f"linux (hd0)/vmlinuz root=/dev/vda console=ttyS0 {_FOR_SPEED}"
        self.write("boot/lab.cfg", f"{linux}\ninitrd (hd0)/initrd.img\nboot\n")
        self.write("etc/fstab", "/dev/vda / ext4 defaults 0 1\n")
        address = self.address
        if user_data is None:
            network = f"[Match]\nType=ether\n[Network]\nAddress={address.ip}/24\nGateway={address.gateway}\n"
            self.write("etc/systemd/network/lab.network", network)
            return
        link = {
            "match": {"name": "en*"},
            "addresses": [f"{address.ip}/24", f"{address.ipv6}/64"],
            "routes": [{"to": "0.0.0.0/0", "via": address.gateway}, {"to": "::/0", "via": f"{IPV6_PREFIX}1"}],
        }
        self.write("etc/cloud/cloud.cfg.d/90_dpkg.cfg", _CLOUD_INIT)  # in place of the package's list of sources
        self.write(f"{_SEED}/meta-data", json.dumps({"instance-id": self.name, "local-hostname": self.name}))
        self.write(f"{_SEED}/network-config", json.dumps({"version": 2, "ethernets": {"lab": link}}))
        self.write(f"{_SEED}/user-data", user_data)

    def power_on(self, timeout_s: float = _TIMEOUT_S) -> None:
        """Boot; returns when the host answers by ssh, which may be before its services do."""
        if self.supervisor:
            return
        self._clean_up()
        self.run.mkdir(parents=True, exist_ok=True)
        if not (self.home / "disk.ext4").exists():
            variables = [f"LOWERS={':'.join(self.spec['lowers'])}", f"MIRROR={self.spec['mirror'] or ''}"]
            sh("env", "-C", self.home, *variables, "unshare", "--mount", "--propagation", "private", "sh", "-ec", _MAKE_DISK)
        self._network.plug_in_tap(self.address)
        qemu = [
            _QEMU, "-nodefaults", "-display", "none", "-serial", "stdio", "-accel", "tcg",
            # Two emulated CPUs spin for each other whenever the machine is busy, but a provider's server runs every service.
            "-smp", "2" if (self.disk / _SEED).exists() else "1",
            "-cpu", "Nehalem",  # x86-64-v2, which NumPy needs; wider vectors are slow to emulate
            "-m", self.spec["memory"] or "4G", "-device", "virtio-rng", "-kernel", "grub.img",
            "-drive", "file=disk.ext4,format=raw,if=virtio", "-drive", "file=data.img,format=raw,if=virtio",
            "-netdev", f"tap,id=lab,ifname={self.address.port},script=no,downscript=no",
            "-device", f"virtio-net-pci,netdev=lab,romfile=,mac=52:54:00:00:00:{self.number:02x}",
        ]  # fmt: skip
        with (self.home / "console.log").open("ab") as console:
            child = subprocess.Popen(
                self._in_cgroup('exec "$@"', self._on_network(*qemu)),
                cwd=self.home,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )
        write_pid_file(self.run / "supervisor.pid", child.pid)
        deadline = time.monotonic() + timeout_s
        while child.poll() is None and time.monotonic() < deadline:
            if sh(*self.command("true"), check=False).returncode == 0:
                return
            time.sleep(1)
        tail = (self.home / "console.log").read_text(errors="replace")[-2000:]
        raise BootFailed(f"{self.name} did not boot; its console output:\n{tail}")

    def power_off(self, *, soft: bool = False, timeout_s: float = _TIMEOUT_S) -> None:
        """Pull the plug, or with ``soft`` shut down properly."""
        if soft and (emulator := self.supervisor):
            sh(*self.command("systemctl", "poweroff"), check=False)  # it may end the connection before it answers
            wait_gone(emulator, timeout_s)
        self._clean_up()

    def _clean_up(self) -> None:
        kill(emulator := self.supervisor)
        wait_gone(emulator, 10)
        super()._clean_up()

    def _on_network(self, *argv: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self._network.namespace}", *argv]

    def command(self, *argv: str) -> list[str]:
        """Return the command that runs ``argv`` in the host, as root."""
        if not self.is_on():
            raise UserError(f"{self.name} is off: turn it on first (lab on {self.name})")
        lab = self.home.parents[1]
        options = (f"UserKnownHostsFile={lab}/known_hosts", "BatchMode=yes", "ConnectTimeout=30", "ServerAliveInterval=30")
        ssh = ["ssh", "-F", os.devnull, "-i", str(lab / "id_ed25519"), *(f"-o{option}" for option in options)]
        return self._on_network(*ssh, f"root@{self.address.ip}", shlex.join(argv))

    def is_on(self) -> bool:
        """Return whether the host's emulator runs."""
        return self.supervisor is not None
