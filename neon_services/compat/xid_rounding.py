"""How the pageserver used to round the next xid."""

XID_ROUNDING = 1024


def rounded_next_xid(xid: int) -> int:
    """The next xid that was stored after this one was used."""
    return max((xid + XID_ROUNDING) // XID_ROUNDING * XID_ROUNDING & 0xFFFF_FFFF, 3)
