"""Measures the age of a timeline's oldest commit that the bucket lacks. A loss of all hosts would lose that much."""

from collections import deque

from neon_services.ground.lsn import Lsn

_RESOLUTION_S = 0.25
_SAMPLES_MAX = 256


class UploadLag:
    """Tracks the age of WAL that is not uploaded yet.

    Merging samples keeps the earlier time, so the age is never too low. It begins at 0 after a restart.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Lsn]] = deque()  # since when commits up to an LSN have waited

    def observe(self, now: float, commit_lsn: Lsn, uploaded_lsn: Lsn) -> None:
        samples = self._samples
        while samples and samples[0][1] <= uploaded_lsn:
            samples.popleft()
        if commit_lsn > (samples[-1][1] if samples else uploaded_lsn):
            merges = samples and (now < samples[-1][0] + _RESOLUTION_S or len(samples) >= _SAMPLES_MAX)
            samples.append((samples.pop()[0] if merges else now, commit_lsn))

    def __bool__(self) -> bool:
        return bool(self._samples)

    def age_s(self, now: float) -> float:
        return now - self._samples[0][0] if self._samples else 0.0
