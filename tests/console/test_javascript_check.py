"""The check of new JavaScript finds faults in it, and leaves alone the older files that it imports."""

import subprocess

import pytest

from tests.harness.manual import REPOSITORY

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("source", "complaint"),
    [
        ("export const width = twice(document.body.clientWidth);", ""),
        ("const unused = twice(1);", "no-unused-vars"),
        ("export const width = twice(document.body.clientWith);", "new.js(2,42): error TS2551"),
    ],
)
def test_only_faults_of_new_files_count(tmp_path, source, complaint):
    (folder := tmp_path / "neon_services").mkdir()
    (folder / "old.js").write_text("export function twice(untyped) { const unused = 1; return 2 * untyped; }")
    (folder / "new.js").write_text(f'import {{ twice }} from "./old.js";\n{source}\n')
    command = [REPOSITORY / "tools/javascript/check", "neon_services/new.js"]
    done = subprocess.run(command, cwd=tmp_path, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    assert done.returncode == bool(complaint) and complaint in done.stdout and "old.js" not in done.stdout, done.stdout
