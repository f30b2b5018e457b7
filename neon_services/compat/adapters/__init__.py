"""What tables.py leads to.

A class here only holds methods for today's class of the same name. A function whose first parameter is ``current`` adapts a
signature: it gets today's function, and then the arguments of the old call.
"""
