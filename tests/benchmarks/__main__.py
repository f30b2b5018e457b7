"""``make bench``: the run that docs/benchmarks.md reports. It needs root and a quiet machine.

Arguments choose benchmarks by name. Each ``bench_*.py`` also runs alone, with other sizes, and describes its method.
"""

import subprocess
import sys
import time

_RUN = {
    "ceilings": "",
    "ceilings --cores 16": "update scan read",
    "syncs": "",
    "merge": "",
    "zones": "--round-trip-ms 50 --seconds 2 --bulk-mb 16",
    "workloads": "",
    "sessions": "",
    "interfaces sql": "",
    "interfaces": "api admin console",
    "pooler": "--clients 1000 --seconds 10",
    "sustained_ingest": "--scale 10 --seconds 5 --times 1",
    "record_kinds": "",
    "wake": "--times 10 --scale 0.5",
    "branch": "",
    "endpoints": "--scale 10 --seconds 3 --pairs 3",
    "reads": "--scale 10 --update-seconds 5",
    "large_database": "--gigabytes 0",
    "scattered": "",
    "verification": "--seconds 15",
    "failover": "--times 2",
    "site_loss": "--times 2",
    "site_loss --mirror": "--times 2",
    "backup": "--scale 10 --interval 10",
    "row_history": "--gigabytes 1 4",
    "query_history": "",
    "undo": "",
    "undo --millions 10": "--ways apply",
    "cutover": "--scale 20",
}


def main(names: list[str]) -> int:
    known = dict.fromkeys(entry.split()[0] for entry in _RUN)
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"there is no benchmark {', '.join(unknown)}; there are {', '.join(known)}")
    subprocess.run(["git", "describe", "--always", "--dirty", "--exclude=*"], check=True)
    failed = []
    for entry, options in _RUN.items():
        if not names or entry.split()[0] in names:
            command = f"tests.benchmarks.bench_{entry} {options}".split()
            if entry in ("pooler", "interfaces sql"):  # Debian 12's PgBouncer is too old
                command.insert(0, "tests.oracles.suites.other_release")
            print(time.strftime("-- %T python -m"), *command, flush=True)
            if subprocess.run([sys.executable, "-m", *command], check=False).returncode:
                failed.append(entry)
    if failed:
        print(f"error: failed: {', '.join(failed)}", file=sys.stderr)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
