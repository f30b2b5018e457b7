"""The part that exercises a file, where that is not the quick part of its shard."""

import re

from tests.shards import PARTS, SHARDS, Part, Shard

#: By part, patterns as those of a shard.
SUBJECTS = {
    "operator": "roles/endpoint_certificate/files/ tests/support/pebble.py",
    "container": "Dockerfile .dockerignore compose.yaml tools/*image tools/container- docs/start/container.md",
    "recovery": "mirror/ storage_scrubber/ tests/releases.py",
    "api": "pytest_plugin/ compute/jobs/copying/ control_plane/api/masking.py tests/support/masking_",
    "pageserver": "tests/support/redo_ tests/support/ingest_",
    "membership": "safekeeper/copies/ safekeeper/migrate.py",
    "proxy": "proxy/ neon_native/proxy/",
    "health": "protocols/judgement.py admin/findings.py roles/monitoring/files/",
    "stores": "ground/storage/s3",
    "prefetch": "postgres_ext/neon/prefetch/ */reading/readahead.c */reading/admission.c",
    "extensions-quick": "*/extensions.py postgres_ext/neon/privileges/extensions.c postgres_ext/neon/sessions/libraries.c",
    "follow": "*first_copy.py compute/jobs/follow/physical.py source/",
    "follow-logical": "compute/jobs/follow/subscriber/",
    "published-clients": "docs/guides/",
    "published-clients-quick": "README.md",
    "cluster": "molecule/cluster/",
    "story-acme": "roles/endpoint_certificate/*acme filter_plugins/neon_acme.py control_plane/certificate.py",
    "story-recover": "playbooks/recover.yml",
    "story-mirror-wipe": "roles/bucket_mirror/",
    "story-sessions": "playbooks/update_postgres.yml tests/stories/upgrade tests/stories/postgres tests/stories/pgbench",
    "story-one-address": "playbooks/reboot.yml roles/proxy/*floating tests/stories/drivers/ tests/stories/pools/",
    "story-outside": "*/neon_outside tests/stories/outside.py",
    "story-three-servers": "tests/stories/failover.py",
    "story-runbooks-hosts": "playbooks/remove_host.yml",
    "story-interrupted-restarts": "tests/stories/interruptions.py",
}
_COVERS = {name: Shard(paths, []).covers for name, paths in SUBJECTS.items()}


def _runs(part: Part, path: str) -> bool:
    """Whether its command names this test, story or scenario."""
    if found := re.fullmatch(r"molecule/(\w+)/.*", path):
        return bool(re.search(rf"SCENARIOS='[^']*\b{found[1]}\b", part.command))
    if found := re.fullmatch(r"tests/stories/(\w+)\.py", path):
        return part.name.startswith(f"story-{found[1].replace('_', '-')}")
    words = part.command.split()
    if "pytest" in words:
        places = [word for word in words if word.startswith("tests/") and "/test_" in path]
    else:
        places = [word.replace(".", "/") for word in words if word.startswith("tests.")]
    return f"--ignore={path}" not in part.command and any(f"{path}/".startswith(f"{place}/") for place in places)


def own_part(path: str) -> Part | None:
    if named := [PARTS[name] for name, covers in _COVERS.items() if covers(path)]:
        return named[0]
    return next((part for shard in SHARDS.values() if shard.covers(path) for part in shard.parts if _runs(part, path)), None)
