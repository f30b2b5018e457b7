"""Metrics of pagestream requests, from the event loop and from threads."""

from collections.abc import Mapping

from prometheus_client import Counter, Histogram

from neon_services.pageserver.read.thread_stream import ThreadStream
from neon_services.protocols import pagestream

SECONDS_BOUNDS = (0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30)


_REQUESTS = Counter("pageserver_smgr_query_started_count", "Pagestream requests", ["smgr_query_type"])
REQUEST_SECONDS = Histogram(
    "pageserver_smgr_query_seconds_global", "Time to answer a batch of pagestream requests", buckets=SECONDS_BOUNDS
)
BATCH_SIZE = Histogram("pageserver_page_service_batch_size", "Requests per batch", buckets=(1, 2, 4, 8, 16, 32, 64, 128))
QUERY_TYPES = {
    pagestream.EXISTS: _REQUESTS.labels("get_rel_exists"),
    pagestream.NBLOCKS: _REQUESTS.labels("get_rel_size"),
    pagestream.GET_PAGE: _REQUESTS.labels("get_page_at_lsn"),
    pagestream.DB_SIZE: _REQUESTS.labels("get_db_size"),
    pagestream.GET_SLRU_SEGMENT: _REQUESTS.labels("get_slru_segment"),
}


def _observe_many(histogram: Histogram, counts: Mapping[float, int], total: float) -> None:
    """Add observations that a thread has counted by value or by upper bound. The library has no call for this."""
    histogram._sum.inc(total)
    for value, count in counts.items():
        histogram._buckets[next(i for i, bound in enumerate(histogram._upper_bounds) if value <= bound)].inc(count)


def count_thread(stream: ThreadStream, pages: int) -> None:
    """Add what a thread has answered since the last call."""
    QUERY_TYPES[pagestream.GET_PAGE].inc(pages)
    sizes, times, seconds = stream.take_counts()
    _observe_many(BATCH_SIZE, sizes, sum(size * count for size, count in sizes.items()))
    _observe_many(REQUEST_SECONDS, times, seconds)
