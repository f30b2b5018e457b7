"""Look for tests of ``make test`` that depend on luck: ``python -m tests.flaky``, or ``make flaky``."""

ROUNDS = range(1, 6)
