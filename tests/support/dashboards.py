"""The queries of the Grafana dashboards, asked of a real Prometheus."""

import json
import math
import re
from urllib.parse import urlencode

from tests.harness.manual import REPOSITORY

DIRECTORY = REPOSITORY / "roles/monitoring/files/dashboards"
_VARIABLES = {"$__rate_interval": "10m", "$project": ".+"}


def queries():
    """The panel and the target of each."""
    panels = (panel for path in sorted(DIRECTORY.glob("*.json")) for panel in json.loads(path.read_text())["panels"])
    return [(panel, target) for panel in panels for target in panel["targets"]]


def blank_panels(get, *, may_be_empty):
    """The titles of those that would draw no line with a whole legend. ``get`` returns the JSON at a path of Prometheus.

    ``may_be_empty`` permits that for a panel that has a text for it.
    """
    blank = []
    for panel, target in queries():
        query = re.sub(r"\$\w+", lambda variable: _VARIABLES[variable[0]], target["expr"])
        series = get(f"/api/v1/query?{urlencode({'query': query})}")["data"]["result"]
        legend = set(re.findall(r"{{(\w+)}}", target["legendFormat"]))
        drawn = any(math.isfinite(float(one["value"][1])) and legend <= one["metric"].keys() for one in series)
        if not drawn and (series or not may_be_empty or "noValue" not in panel["fieldConfig"]["defaults"]):
            blank.append(panel["title"])
    return blank
