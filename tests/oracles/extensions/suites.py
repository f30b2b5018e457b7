"""How each extension's own tests run on a server, from a copy of its source."""

import re
from pathlib import Path

from neon_services.local.services import POSTGRES
from tests.oracles.suites.outcomes import Outcome, read_results

#: What Debian's own runs of these tests set.
SETTINGS = {
    "hll": {"extra_float_digits": "0"},
    "pg_hint_plan": {"shared_preload_libraries": "pg_stat_statements"},
    "timescaledb": {
        "max_worker_processes": "24",
        "random_page_cost": "1.0",
        "extra_float_digits": "0",
        "timezone": "US/Pacific",
    },
}
_TIMESCALE_ROLES = "super_user default_perm_user default_perm_user_2 cluster_superuser test_role_1 test_role_2 test_role_3"


def _needs_tablespace(script):
    """Computes refuse tablespaces, as docs/use/differences.md says."""
    return script.exists() and re.search(r"(?i)create tablespace", script.read_text(errors="replace")) is not None


def _outcomes(report, source):
    passed, outputs = read_results(report), {path.stem: path for path in source.glob("**/results/*.out")}
    assert passed, report[-3000:]
    texts = {name: "" if ok else outputs[name].read_text(errors="replace") for name, ok in passed.items()}
    # Postgres keeps this number among a column's options, and no two servers share it.
    return {name: Outcome(ok, re.sub(r"pg_attver=\d+", "", texts[name])) for name, ok in passed.items()}


def _shell(server, directory, script, *arguments):
    return server.run("/bin/sh", "-c", f'cd "$0" && {script}', directory, *arguments).stdout


def _by_make(server, source, without=()):
    make = "make USE_PGXS=1 with_llvm=no TAP_TESTS="  # TAP tests start servers of their own
    listed = _shell(server, source, f"{make} -s --eval='listed: ; @echo $(REGRESS)' listed").split()
    tests = " ".join(name for name in listed if name not in without)
    return _outcomes(_shell(server, source, f'{make} installcheck REGRESS="$1"', tests), source)


def _pg_repack(server, source):
    """Its first script also makes the tablespaces, which only one test uses."""
    tests = source / "regress"
    for file in (tests / "sql/init-extension.sql", tests / "expected/init-extension.out"):
        file.write_text(re.sub(r"(?m)^CREATE TABLESPACE.*\n", "", file.read_text()))
    return _by_make(server, tests, without=["tablespace"])


def _timescaledb(server, source):
    """Its build would only write the list of tests, and copy their templates."""
    tests, listing = source / "test", (source / "test/sql/CMakeLists.txt").read_text()
    names = re.findall(r"(?m)^ +(\w+)\.sql(\.in)?\)?$", listing.partition("# Loader test")[0])
    scripts = []
    for name, is_template in names:
        scripts.append(script := tests / f"sql/{name}{f'-{server.major}' if is_template else ''}.sql")
        if is_template:
            script.write_text((tests / f"sql/{name}.sql.in").read_text())
    roles = ",".join([*_TIMESCALE_ROLES.split(), "test_role_4", "test_role_read_only"])
    variables = f"USER={server.user} TEST_PGUSER=default_perm_user EXE_DIR=$PWD TEST_INPUT_DIR=$PWD TEST_OUTPUT_DIR=$PWD"
    variables += "".join(f" TEST_TABLESPACE{n}_{kind}=unused" for n in "123" for kind in ("PATH", "PREFIX"))
    regress = POSTGRES / str(server.major) / "lib/pgxs/src/test/regress/pg_regress"
    command = f"{variables} {regress} --launcher=$PWD/runner.sh --create-role={roles} --dbname=single"
    report = _shell(server, tests, f'{command} "$@"', *(script.stem for script in scripts if not _needs_tablespace(script)))
    return _outcomes(report, tests)


def _pg_partman(server, source):
    """Its tests print TAP, and roll back."""
    assert server.run("createdb", "partman").returncode == 0
    setup = "create extension pgtap; create schema partman; create extension pg_partman schema partman"
    assert server.run("psql", "-Xq", "partman", "-c", setup).returncode == 0
    outcomes = {}
    for script in sorted(source.glob("test/*.sql")):
        output = server.run("psql", "-XAtq", "partman", "-f", script).stdout
        passed = re.search(r"(?m)^ok 1\b", output) is not None and not re.search(r"(?m)^not ok|ERROR|^# Looks like", output)
        outcomes[script.stem] = Outcome(passed, "" if passed else output.replace(str(source), ""))
    return outcomes


def _postgis(server, source):
    names = re.findall(r"regress/core/([\w-]+)", (source / "regress/core/tests.mk.in").read_text())
    # Its build leaves these out with today's GEOS, and those of interrupts judge the machine's speed.
    names = [name for name in names if not name.startswith(("concave_hull", "relate_bnr", "interrupt"))]
    tests = [f"core/{name}" for name in dict.fromkeys(names) if (source / f"regress/core/{name}.sql").exists()]
    run = 'PGIS_REG_TMPDIR=$PWD/out perl run_test.pl --extensions --nodrop "$@"'
    report = _shell(server, source / "regress", run, *tests)
    found = re.findall(r"(?m)^ *regress/core/([\w-]+) \.+ *(ok|failed)(?:.*: (\S+_diff)\))?", report)
    assert len(found) > len(tests) / 2, report[-3000:]
    return {name: Outcome(result == "ok", _without_file_names(diff) if diff else "") for name, result, diff in found}


def _without_file_names(diff):
    return "".join(Path(diff).read_text(errors="replace").splitlines(keepends=True)[2:])


def run(name, server, source):
    """The outcome of each test."""
    special = {"timescaledb": _timescaledb, "pg_partman": _pg_partman, "pg_repack": _pg_repack, "postgis": _postgis}
    return special.get(name, _by_make)(server, source)
