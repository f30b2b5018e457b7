"""The functions of the schema ``anon``. They exist only in the disposable source, and the key only in its sessions."""

KEY_SETTING = "anon.key"

_WORDS = {
    "first_name": "Ada Ali Ana Ben Chen Dara Eli Emma Femi Hana Ines Ivan Jon Kai Lena Luis Maya Nina Omar Priya Sam Yuki",
    "last_name": "Adams Baker Costa Diaz Evans Fischer Garcia Haddad Ito Jones Kim Larsen Meyer Novak Okafor Patel Rossi Wang",
    "city": "Accra Austin Bergen Bristol Busan Graz Kyoto Lima Lyon Nairobi Ottawa Perth Porto Pune Turin Utrecht",
}
_KEY = f"current_setting('{KEY_SETTING}')::bytea"
_RANDOM_EMAIL = "replace(gen_random_uuid()::text, '-', '') || '@example.com'"
_KEYED = {
    "hash(anycompatible)": f"encode(sha256({_KEY} || sha256({_KEY} || convert_to($1::text, getdatabaseencoding()))), 'hex')",
    "pseudo_email(anycompatible)": "left(anon.hash($1), 24) || '@example.com'",
    # of a short value, the two ends would be all of it
    "partial(text, int, text, int)": (
        "CASE WHEN length($1) > $2 + $4 THEN left($1, $2) || $3 || right($1, $4) WHEN $1 IS NOT NULL THEN $3 END"
    ),
}
_RANDOM = {
    "fake_email()": _RANDOM_EMAIL,
    "dummy_free_email()": _RANDOM_EMAIL,
    "dummy_safe_email()": _RANDOM_EMAIL,
    "dummy_name()": "anon.fake_first_name() || ' ' || anon.fake_last_name()",
    "dummy_first_name()": "anon.fake_first_name()",
    "dummy_last_name()": "anon.fake_last_name()",
    "dummy_city_name()": "anon.fake_city()",
    "dummy_phone_number()": "anon.random_int_between(200, 999) || '-555-0' || anon.random_int_between(100, 199)",
    "random_string(int)": "coalesce(string_agg(chr(anon.random_int_between(65, 90)), ''), '') FROM generate_series(1, $1)",
}


def definitions() -> str:
    """Return the SQL that creates the masking functions."""
    functions = [
        ("random_int_between(int, int)", "int", "($1 + floor(random() * ($2::float8 - $1 + 1)))::int"),
        ("random_date_between(timestamptz, timestamptz)", "timestamptz", "$1 + random() * ($2 - $1)"),
        *((signature, "text STABLE", body) for signature, body in _KEYED.items()),
        *((signature, "text", body) for signature, body in _RANDOM.items()),
    ]
    for name, words in _WORDS.items():
        count, digest = len(words.split()), "('x' || left(anon.hash($1), 7))::bit(28)::int"
        functions.append((f"fake_{name}()", "text", f"split_part('{words}', ' ', anon.random_int_between(1, {count}))"))
        functions.append(
            (f"pseudo_{name}(anycompatible)", "text STABLE", f"split_part('{words}', ' ', 1 + {digest} % {count})")
        )
    return "SET check_function_bodies = off; CREATE SCHEMA IF NOT EXISTS anon;" + "".join(
        f"CREATE FUNCTION anon.{signature} RETURNS {result} LANGUAGE sql AS $$SELECT {body}$$;"
        f"GRANT EXECUTE ON FUNCTION anon.{signature} TO PUBLIC;"
        for signature, result, body in functions
    )
