"""Takes the rows of transactions back, by columns.

The rows before and after the mistake are its *images*. SQL turns them into *changes*, decides which of those conflict with the
present, and applies the others. The same SQL runs in the file (``script.py``) and in the job's own session (``live.py``),
where ``batches.py`` can divide it.

Invariant: a value is overwritten only if it is still the one that the mistake wrote.
"""
