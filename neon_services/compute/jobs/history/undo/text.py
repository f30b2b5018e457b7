"""Values as text in SQL."""

import struct

_OPERAND, _NOT, _PHRASE = 1, 1, 4
_OPERATORS = {2: "&", 3: "|"}
_WEIGHTS = {8: "A", 4: "B", 2: "C", 1: "D"}


def literal(text: str | None) -> str:
    """Return an SQL literal that means the same with any standard_conforming_strings.

    Control characters are escaped, for terminals and editors.
    """
    if text is None:
        return "NULL"
    if text.isprintable() and "\\" not in text:
        return "'" + text.replace("'", "''") + "'"
    escapes = {"\\": "\\\\", "'": "''", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
    # Another encoding than UTF-8 may not convert escapes beyond ASCII.
    return "E'" + "".join(escapes.get(c) or (f"\\x{ord(c):02x}" if c < " " or c == "\x7f" else _visible(c)) for c in text) + "'"


def _visible(char: str) -> str:
    return char if char.isprintable() else f"\\U{ord(char):08x}"


def comment(text: str) -> str:
    return "-- " + "".join(char if char.isprintable() else " " for char in text)


def block(body: str) -> str:
    """Wrap the body in a DO statement. Names and expressions in the body can have any text."""
    tag = "$undo$"
    while tag in body:
        tag = f"{tag[:-1]}_$"
    return f"DO {tag}\n#variable_conflict use_column\n{body}\n{tag};"


def tsquery_text(sent: bytes) -> str:
    """Return the text of a result of tsquerysend, with all brackets.

    Postgres's own text omits some, and reads back as another value.
    """
    items, at = list[tuple[str, int]](), 4  # in prefix order; each has its text and its number of operands
    while at < len(sent):
        if sent[at] == _OPERAND:
            weight, is_prefix, end = sent[at + 1], sent[at + 2], sent.index(0, at + 3)
            word = sent[at + 3 : end].decode().replace("\\", "\\\\").replace("'", "''")
            marks = "*" * is_prefix + "".join(name for bit, name in _WEIGHTS.items() if weight & bit)
            items.append((f"'{word}'" + f":{marks}" * bool(marks), 0))
            at = end + 1
        elif sent[at + 1] == _PHRASE:
            items.append((f"<{struct.unpack_from('!h', sent, at + 2)[0]}>", 2))
            at += 4
        else:
            items.append(("!", 1) if sent[at + 1] == _NOT else (_OPERATORS[sent[at + 1]], 2))
            at += 2
    done = list[str]()
    for text, operands in reversed(items):
        if operands == 2:
            right, left = done.pop(), done.pop()
            done.append(f"({left} {text} {right})")
        else:
            done.append(f"!({done.pop()})" if operands else text)
    return "".join(done)
