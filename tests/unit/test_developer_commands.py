"""What neon-dev and neon-admin ask of a branch's history and print, without services."""

import json
import signal
import subprocess
import sys
import time
from datetime import datetime

import pytest

from neon_services.developer import main, times
from neon_services.developer.history import History

NOW = datetime.fromisoformat("2027-03-28T08:00:00+02:00")  # the clocks went forward at 02:00
_BERLIN = "CET-1CEST,M3.5.0,M10.5.0/3"


@pytest.fixture(autouse=True)
def process(monkeypatch):
    """The test's process must survive a signal that the command does not handle."""
    before = {number: signal.signal(number, lambda *_: None) for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)}
    with monkeypatch.context() as patch:
        patch.setenv("TZ", _BERLIN)
        time.tzset()
        yield
    time.tzset()
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def run(monkeypatch, capsys):
    """Runs neon-dev against an API with one answer. Returns the status, the output, and the requests."""

    def command(words, answer=None):
        asked = []

        def send(method, path, body):
            asked.append(body or path)
            return answer if method == "GET" else {"state": "finished", "result": answer}

        monkeypatch.setattr(main, "_history", lambda _: History("", send, now=NOW))
        return main.main(words.split()), "".join(capsys.readouterr()), asked

    return command


def _interrupted(number, during, methods):
    def send(method, *_):
        methods.append(method)
        if method == during:
            signal.raise_signal(number)
        return {"id": "1", "state": {"POST": "running", "GET": "finished", "DELETE": "cancelled"}[method], "result": "done"}

    return History("", send).run("undo")


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("before", [["POST"], ["POST", "GET"]])
def test_a_signal_cancels_the_job_so_that_no_undo_goes_on_unwatched(number, before):
    with pytest.raises(KeyboardInterrupt):
        _interrupted(number, before[-1], methods := [])
    assert methods == [*before, "DELETE"]


def test_under_nohup_the_job_goes_on():
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    assert _interrupted(signal.SIGHUP, "GET", methods := []) == "done" and methods == ["POST", "GET"]


def test_it_needs_no_signal_that_windows_lacks():
    script = "import signal; del signal.SIGHUP, signal.pthread_sigmask; from neon_services.developer.main import History"
    script += "; print(History('', lambda *_: {'state': 'finished', 'result': 'done'}).run('undo'))"
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "done\n"


@pytest.mark.parametrize(
    ("since", "until", "expected"),
    [
        ("1h30m", "500ms", "28T04:30:00.000 28T05:59:59.500"),
        ("03:10", "3:20:30", "28T01:10:00.000 28T01:20:30.000"),
        ("23:50", "03:10", "27T22:50:00.000 28T01:10:00.000"),
        ("07:50", "08:10", "28T05:50:00.000 28T06:00:00.000"),
        (None, "08:10", "27T07:10:00.000"),
        ("2027-03-25T10:00", "11:00", "25T09:00:00.000 25T10:00:00.000"),
        ("2027-03-25T10:00:00Z", None, "25T10:00:00.000"),
    ],
)
def test_a_period_in_local_times(since, until, expected):
    assert list(times.local_period(since, until, NOW).values()) == [f"2027-03-{one}Z" for one in expected.split()]


@pytest.mark.parametrize("text", ["25:00", "yesterday", "0/1A2B3C8", "1", "99999999999w"])
def test_another_time_is_wrong_usage(run, text):
    status, said, asked = run(f"activity --since {text}")
    assert (status, asked) == (2, []) and text in said


def test_an_undo_of_a_relative_period_is_shown_but_not_applied(run):
    words, fixed = "undo --table t --since 1h --until 0/2000", "--since 2027-03-28T05:00:00.000Z --until 0/2000"
    status, said, asked = run(f"{words} --apply")
    assert (status, asked) == (2, []) and fixed in said
    status, said, (body,) = run(words, {"conflicts": [], "conflict_count": 0, "notes": [], "sql": "COMMIT;"})
    assert status == 0 and fixed in said and (body["since"], body["until"]) == tuple(fixed.split()[1::2])


def test_sql_with_control_characters_goes_to_no_terminal(run, monkeypatch):
    report = {"conflicts": [], "conflict_count": 0, "notes": [], "sql": "SELECT '\x1b[2J';\n"}
    assert run("undo ID", report)[:2] == (0, report["sql"])
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    status, said, _ = run("undo ID", report)
    assert status == 1 and "redirect it" in said and "\x1b" not in said


def _period(since, until):
    return {"since": f"2027-03-28T01:{since}Z", "until": f"2027-03-28T01:{until}Z"}


def _statement(text):
    return {"id": "7be1c04a9d52", "database": "shop", "role": "web", "text": text}


def _session(depth, count, pid, application, state, text):
    return {"depth": depth, "count": count, "pid": pid, "application": application, "state": state} | {
        "statement": _statement(text)
    }


_QUIET = _period("10:00", "20:00") | {"endpoint_id": "ep-1", "gaps": [], "notes": [], "suspended": []}
_QUIET |= {"busiest": [], "pile_ups": [], "queries": []}
_HEADING = "Endpoint ep-1, from 2027-03-28 03:10:00+02:00 to 2027-03-28 03:20:00+02:00\n\n"


def test_activity(run):
    sessions = [
        _session(0, 1, 7, "backup\x1b[2J", "active", "COPY orders\n  TO stdout"),
        _session(1, 1, 8, "", "waiting for AccessExclusiveLock", ""),
        _session(2, 212, None, "web", "waiting for AccessShareLock", "TABLE orders"),
    ]
    found = _QUIET | {
        "busiest": [{"backends": 37.8, "seconds": 18144, "wait": "Lock:relation", "statement": _statement("TABLE \x9b")}],
        "pile_ups": [_period("12:04", "13:51") | {"sessions": sessions}],
        "gaps": [_period("15:00", "17:00")],
        "suspended": [_period("19:30", "20:00")],
    }
    status, said, asked = run("activity --since 03:10", found)
    assert (status, asked) == (0, ["/activity?since=2027-03-28T01%3A10%3A00.000Z"])
    assert said.removeprefix(_HEADING).splitlines() == [
        "BACKENDS  SECONDS  WAIT           QUERY   STATEMENT",
        r"   37.80   18,144  Lock:relation  7be1c0  TABLE \x9b",
        "",
        r"03:12:04 to 03:13:51  backup\x1b[2J (pid 7, active): COPY orders TO stdout",
        "  blocked a session (pid 8, waiting for AccessExclusiveLock): (no text)",
        "    which blocked 212 sessions of web (waiting for AccessShareLock): TABLE orders",
        "",
        "gap: nothing is known of 03:15:00 to 03:17:00 (2 min)",
        "note: the endpoint was suspended for 30 s of this period",
    ]
    assert json.loads(run("-o json activity", found)[1]) == json.loads(run("activity -o json", found)[1]) == found


@pytest.mark.parametrize(
    ("gaps", "first"),
    [
        ([], "No backend was busy."),
        ([_period("10:00", "11:00")], "Outside the gaps: No backend was busy."),
        ([_period("10:00", "20:00")], "Nothing is known of this period."),
    ],
)
def test_a_gap_does_not_look_like_idleness(run, gaps, first):
    assert run("activity", _QUIET | {"gaps": gaps})[1].startswith(_HEADING + first)


def test_queries(run):
    figures = {"calls": 1200, "total_ms": 6000.0, "mean_ms": 5.0, "rows": 12, "pages": 4800}
    known = figures | {"statement": _statement("TABLE a"), "previous": figures | {"mean_ms": 0.25}}
    new = figures | {"statement": _statement("TABLE b") | {"role": "cron"}, "previous": None}
    assert run("queries", _QUIET | {"queries": [known, new]})[1].removeprefix(_HEADING).splitlines() == [
        "TOTAL_MS          CALLS      MEAN_MS     ROWS          PAGES  QUERY   ROLE  STATEMENT",
        "   6,000  1,200 (1,200)  5.00 (0.25)  12 (12)  4,800 (4,800)  7be1c0  web   TABLE a",
        "   6,000      1,200 (-)     5.00 (-)   12 (-)      4,800 (-)  7be1c0  cron  TABLE b",
        "",
        "note: the figures in parentheses are those of the 10 min before",
    ]


@pytest.mark.parametrize(("verdict", "status"), [("pass", 0), ("fail", 3), ("incomplete", 4), ("of a later release", 4)])
@pytest.mark.parametrize(("output", "said"), [("table", "a\n\\x07\n"), ("markdown", "**a**\n")])
def test_the_verdict_is_the_exit_status(run, verdict, status, output, said):
    answer = {"check": {"verdict": verdict, "text": "a\n\a\n", "markdown": "**a**"}}
    assert run(f"check-migration -o {output}", answer)[:2] == (status, said)
    assert run("check-migration -o json", answer)[0] == status


@pytest.mark.parametrize(("words", "values"), [("", None), ("--values", []), (r"--values -1 \N", ["-1", None])])
def test_the_values_of_advice(run, words, values):
    assert run(f"advise 7be1 {words}", {"advice": {"text": ""}})[2][0].get("values") == values
