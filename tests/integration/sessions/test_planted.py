"""Each trap of kept sessions as a planted bug, which a check must find. One build has all, chosen by application_name."""

import pytest

from tests.integration.compute.support import built_with
from tests.integration.sessions import checks
from tests.oracles.differential.kept_sessions import PLANNED_CASES, compare

#: By name: the case or check that finds it, the file, and a text with its replacement, in which ON says whether the bug is.
_BUGS = {
    "omits_role": ("role", "variables", "&fields, GetCurrentRoleId()", "&fields, ON ? 0 : GetCurrentRoleId()"),
    "as_pg_settings": (
        "custom_setting",
        "variables",
        "& GUC_NO_RESET_ALL)",
        "& (GUC_NO_RESET_ALL | (ON ? GUC_NO_SHOW_ALL : 0)))",
    ),
    "sees_only_set": ("set_config", "variables", "if (neon_session_is_kept &&", "if (!ON &&"),
    "first_statement": ("prepare_among_others", "statements", "if (!from_sql && list_l", "if (ON || !from_sql && list_l"),
    "omits_unnamed": ("unnamed", "statements", "if (unnamed_record.data ==", "if (ON || unnamed_record.data =="),
    "any_result_type": (
        "result_type",
        "statements",
        "plan->is_valid = false;",
        "plan->is_valid = false; plan->fixed_result = !ON;",
    ),
    "omits_sequences": ("sequences", "snapshot", "if (leaves)", "if (leaves && !ON)"),
    "any_timeline": (
        checks.a_snapshot_of_another_timeline_is_refused,
        "snapshot",
        "timeline_id) != 0",
        "timeline_id) != 0 && !ON",
    ),
    "terminate_as_shutdown": (
        checks.a_terminated_session_stays_ended,
        "connection",
        "(sender->si_pid",
        "(ON || sender->si_pid",
    ),
    "new_cancel_key": (checks.a_cancel_request_reaches_the_new_backend, "cancel_keys", "= MyProcPid", "= ON ? 0 : MyProcPid"),
    "drops_input": (
        checks.a_pipeline_is_executed_once_and_in_order,
        "connection",
        "(pq_buffer_has_data())",
        "(!ON && pq_buffer_has_data())",
    ),
    "no_obstacles": (checks.state_that_cannot_move_ends_its_session, "snapshot", "if (obstacle !=", "if (!ON && obstacle !="),
    "any_unlogged": (
        checks.a_crash_ends_sessions_whose_writes_it_may_lose,
        "obstacles",
        "&& !used_unlogged",
        "&& !ON && !used_unlogged",
    ),
    "any_commit": (
        checks.a_crash_ends_sessions_whose_writes_it_may_lose,
        "obstacles",
        "&& !neon_is_com",
        "&& !ON && !neon_is_com",
    ),
    "late_secret": (
        checks.a_slow_login_does_not_learn_a_newer_password,
        "connection",
        "neon_begin_statements();",
        "neon_begin_statements(); extern void AcceptInvalidationMessages(void);"
        " if (ON) { AcceptInvalidationMessages(); neon_login_secret = get_role_password(port->user_name, &requested); }",
    ),
    "restores_as_superuser": (checks.a_forged_snapshot_gives_no_rights, "variables", "superuser() ?", "ON || superuser() ?"),
}


@pytest.fixture(scope="module")
def planted(whole):
    changes = [("sessions/sessions.h", "#define NEON_HTTP", '#include "miscadmin.h"\n#define NEON_HTTP')]
    for name, (_, file, old, new) in _BUGS.items():
        is_on = f'(MyProcPort && MyProcPort->application_name && !strcmp(MyProcPort->application_name, "{name}"))'
        changes.append((f"sessions/{file}.c", old, new.replace("ON", is_on)))
    libraries = built_with(whole, changes)
    for host in whole.hosts.values():
        host.kill()
        host.process.environment["NEON_LIB_DIR"] = str(libraries)
        host.start()


@pytest.mark.parametrize("name", _BUGS)
def test_a_check_finds_it(planted, project, stock, name):
    def check():
        if callable(finder := _BUGS[name][0]):
            finder(project)
        else:
            compare(project, stock, [PLANNED_CASES[finder]], project.crash if name == "sees_only_set" else project.suspend)

    project.parameters = {}
    check()
    project.parameters = {"application_name": name}
    with pytest.raises((AssertionError, OSError)):
        check()
