"""What a clean stop logs about the archiver."""

from neon_services.compute.datadir.archive_queue import histories_at_stop, position_at_stop
from neon_services.ground.lsn import Lsn
from neon_services.protocols.aux_files import ARCHIVE, BACKUP_HISTORIES


def test_what_is_obsolete_is_deleted_and_what_is_absent_stays_so(tmp_path):
    assert position_at_stop(tmp_path, Lsn(1 << 30)) is histories_at_stop(tmp_path) is None
    (tmp_path / ARCHIVE).write_text("0")
    (tmp_path / BACKUP_HISTORIES).write_text('{"archived.backup": ""}')
    assert position_at_stop(tmp_path, Lsn(1 << 30)) == histories_at_stop(tmp_path) == b""
