"""Which paths of the page store a run has reached, by the pageserver's log and metrics and by the bucket."""

import re
import urllib.request
from collections import Counter, defaultdict

from neon_services.ground.lsn import parse_lsn
from neon_services.pageserver.layers.names import parse_layer_name

_LOGGED = {
    "flush": r"values in \d+ bytes",
    "merge": "compaction merged",
    "garbage collection": "garbage collection removed",
    "detach": "no longer depends on its ancestor",
}
_METRICS = {"layer download": "pageserver_ondemand_download_count_total"}


def of_log(text):
    counts = Counter({name: len(re.findall(pattern, text)) for name, pattern in _LOGGED.items()})
    counts.update(dict.fromkeys(("image", "partition split", "partition join", "image below the cutoff"), 0))
    edges = defaultdict(set)
    for timeline, texts, cutoff in re.findall(r"timeline (\S+): wrote images (.+) with the cutoff at (\w+/\w+)", text):
        names = [parse_layer_name(name)[0] for name in texts.split()]
        covered = {edge for edge in edges[timeline] if names[0].key_start < edge < names[-1].key_end}
        edges[timeline] = edges[timeline] - covered | {name.key_start for name in names}
        counts["image"] += len(names)
        counts["partition split"] += len(names) > 1
        counts["partition join"] += len(covered) >= len(names)
        counts["image below the cutoff"] += names[0].lsn_start < parse_lsn(cutoff)
    return counts


def of_process(cluster):
    """Before the pageserver is killed. The next one loads these indexes."""
    with urllib.request.urlopen(f"{cluster.pageserver_api}/metrics", timeout=120) as answer:
        metrics = dict(line.rsplit(" ", 1) for line in answer.read().decode().splitlines())
    counts = {name: int(float(metrics[metric])) for name, metric in _METRICS.items()}
    indexes = list(cluster.base.glob(f"remote/**/index_part.json-{cluster.generation:08x}"))
    for name, field in {"wide deltas": b"timeline_metadata", "layer lists": b"layer_lists"}.items():
        counts[f"index with {name}"] = sum(field in index.read_bytes() for index in indexes)
    return counts
