from hypothesis import given
from hypothesis import strategies as st

from neon_services.ground.text import common_prefix


@given(st.lists(st.text("ab/", max_size=4), min_size=1, max_size=4))
def test_the_common_prefix_is_the_longest(texts):
    candidates = [texts[0][:length] for length in range(len(texts[0]) + 1)]
    assert common_prefix(texts) == [one for one in candidates if all(text.startswith(one) for text in texts)][-1]


def test_no_texts_have_an_empty_prefix():
    assert common_prefix([]) == ""
