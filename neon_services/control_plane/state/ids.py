"""Ids that people can say: words and digits, as clients expect them to look."""

import secrets

_FIRST = (  # noqa: SIM905
    "amber ancient autumn bitter black blue bold broad broken calm clear cold cool crimson damp dark dawn delicate divine dry"
    " falling flat fragrant frosty gentle green hidden holy icy late lingering little lively long lucky misty morning muddy"
    " nameless noisy odd old orange patient plain polished proud purple quiet rapid red restless rough round royal shiny shy"
    " silent small snowy soft solitary sparkling spring square steep still summer super sweet tight tiny twilight wandering"
    " weathered white wild winter wispy yellow young"
).split()
_SECOND = (  # noqa: SIM905
    "band bar base bird block boat bonus bread breeze brook bush butterfly cake cell cherry cloud credit darkness dawn dew disk"
    " dream dust feather field fire firefly flower fog forest frog frost glade glitter grass hall hat haze heart hill king lab"
    " lake leaf limit math meadow mode moon morning mountain mouse mud night paper pine poetry pond queen rain recipe resonance"
    " rice river salad scene sea shadow shape silence sky smoke snow snowflake sound star sun sunset surf term thunder tooth"
    " tree truth union unit violet voice water waterfall wave wildflower wind wood"
).split()


def new_id(prefix: str = "") -> str:
    """Return an id such as ``ep-quiet-lake-12345678``; a project's has no prefix. Endpoint ids are DNS labels."""
    return f"{prefix}{secrets.choice(_FIRST)}-{secrets.choice(_SECOND)}-{secrets.randbelow(10**8):08d}"
