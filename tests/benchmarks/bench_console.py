"""The console with many branches and a large result, until Chromium has painted them.

Run as root: ``python -m tests.benchmarks.bench_console [--branches 1000] [--rows 100000]``
"""

import argparse
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.benchmarks.table import row
from tests.support.console_support import Project, new_tab, running_browser, running_site

_PAINTED = """async ([button, wanted]) => {
  const frame = () => new Promise(requestAnimationFrame), old = document.querySelector(wanted), began = performance.now();
  document.querySelector(button).click();
  while ([null, old].includes(document.querySelector(wanted)) && performance.now() - began < 60000) await frame();
  await frame();
  return (performance.now() - began) / 1000;
}"""


def painted(tab, button, wanted):
    return statistics.median(tab.page.evaluate(_PAINTED, [button, wanted]) for _ in range(5))


def timed(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--branches", type=int, default=1000)
    parser.add_argument("--rows", type=int, default=100_000)
    options = parser.parse_args()
    query = f"SELECT g, md5(g::text), now(), repeat('x', 100) FROM generate_series(1, {options.rows}) g"
    with running_site() as site, running_browser() as browser, new_tab(browser, site) as tab:
        project = Project(site, "bench")
        tab.log_in(site.key)
        tab.open(f"{project.path}/sql")
        tab.run(query)
        shown, fetched = (
            painted(tab, ".primary", ".grid"),
            statistics.median(timed(lambda: project.sql(query)) for _ in range(5)),
        )
        row(f"{options.rows:,} rows in the editor / fetched by psycopg", f"{shown:.2f} s = {shown / fetched:.1f} x", "(stated)")
        one, ids = painted(tab, "nav a", ".tree"), [project.main]
        with ThreadPoolExecutor(16) as threads:
            while missing := options.branches - len(ids):
                bodies = [{"branch": {"parent_id": ids[-1]}}] * min(missing, 250)
                ids += [made["branch"]["id"] for made in threads.map(partial(project.api, "POST", "/branches"), bodies)]
        many = painted(tab, "nav a", ".tree")
        assert tab.page.locator(".tree a").count() == options.branches
        row(f"the tree of {options.branches:,} branches / of one", f"{many:.2f} s = {many / one:.1f} x", "(stated)")
        row("of that, listing them", f"{timed(project.branches):.2f} s", "(stated)")


if __name__ == "__main__":
    main()
