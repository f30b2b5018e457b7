"""Runs on a host, and prints which share of one core each of its services uses in 20 s, with the children that have ended."""

import os
import re
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

SECONDS = 20


def ticks():
    found = Counter()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            if units := re.findall(r"/([a-z_-]+)[^/]*\.(?:service|scope)", (process / "cgroup").read_text()):
                found[units[-1]] += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]))
    return found


before = ticks()
time.sleep(SECONDS)
shares = {unit: 100 * count / os.sysconf("SC_CLK_TCK") / SECONDS for unit, count in (ticks() - before).most_common()}
print(f"{sum(shares.values()):.1f} % of a core:", ", ".join(f"{unit} {share:.1f}" for unit, share in shares.items()))
