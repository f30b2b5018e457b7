"""Preflight's checks of encryption, of the mirror, and of encrypted disks."""

import os

import pytest

from module_utils.neon_bucket_settings import problems
from module_utils.neon_disks import unencrypted

KEY = "ab" * 32
GROUPS = {"safekeepers": ["one"], "pageservers": ["one"], "control_plane": ["one"], "bucket_mirror": ["far"]}
MIRROR = {"bucket_mirror_bucket": "b", "bucket_mirror_access_key": "a", "bucket_mirror_secret_key": "s"}


@pytest.mark.parametrize(
    ("everywhere", "on_the_mirror", "text"),
    [
        ({"remote_storage_encryption_key": KEY}, {"bucket_mirror_retention": "2 weeks"}, None),
        ({"remote_storage_encryption_key": KEY[1:]}, {}, "64 hexadecimal"),
        ({"remote_storage_encryption_key": KEY, "remote_storage_encryption_key_command": "x"}, {}, "both set"),
        ({}, {"remote_storage_encryption_key": KEY}, "differs between hosts"),
        ({}, {"neon_machine": "one"}, "shares a machine"),
        ({"remote_storage_access_key": "a"}, {}, "the cluster's own key"),
        ({}, {"bucket_mirror_local_path": "/m"}, "either"),
        ({}, {"bucket_mirror_secret_key": ""}, "needs bucket_mirror_access_key"),
        ({}, {"bucket_mirror_source_access_key": "r"}, "go together"),
        ({"backup_branches": ["shop/main"], "backup_host": "far"}, {}, "backup_host is 'far'"),
        ({}, {"bucket_mirror_retention": 14}, "with its unit"),
    ],
)
def test_each_mistake_gets_one_message_without_a_key(everywhere, on_the_mirror, text):
    found = list(problems(GROUPS, {"one": everywhere, "far": everywhere | MIRROR | on_the_mirror}))
    assert [text in line for line in found] == ([True] if text else [])
    assert not any(KEY[1:] in line for line in found)


@pytest.mark.parametrize(
    ("uuids", "is_encrypted"),
    [
        ({".": "CRYPT-LUKS2-1"}, True),
        ({".": "LVM-1", "slaves/a": "CRYPT-LUKS2-1", "slaves/b": "CRYPT-PLAIN-2"}, True),
        ({".": "LVM-1", "slaves/a": "CRYPT-LUKS2-1", "slaves/b": "mpath-2"}, False),
        ({".": "CRYPT-INTEGRITY-1"}, False),
        ({}, False),
    ],
)
def test_data_and_swap_must_lie_wholly_on_dm_crypt(tmp_path, uuids, is_encrypted):
    number = tmp_path.stat().st_dev
    for below, uuid in uuids.items():
        directory = tmp_path / f"block/{os.major(number)}:{os.minor(number)}" / below / "dm"
        directory.mkdir(parents=True)
        (directory / "uuid").write_text(uuid)
    (tmp_path / "swaps").write_text(f"Filename Type\n{tmp_path}/swap file\n/dev/zram0 partition\n")
    found = unencrypted([f"{tmp_path}/data"], tmp_path / "swaps", tmp_path / "block")
    assert found == ([] if is_encrypted else [f"{tmp_path}/data", f"{tmp_path}/swap"])
