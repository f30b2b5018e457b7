import pytest

from neon_services.control_plane.state.model import Safekeeper, State
from neon_services.control_plane.state.placement import NoRoom, choose_safekeepers


def with_safekeepers(*standalone):
    return State(safekeepers={i: Safekeeper(f"sk{i}", 5454, 7676, standalone=is_so) for i, is_so in enumerate(standalone, 1)})


@pytest.mark.parametrize(("standalone", "members"), [([True], [1]), ([True, False, False], [1, 2, 3])])
def test_a_standalone_safekeeper_is_the_only_member_until_others_exist(standalone, members):
    assert choose_safekeepers(with_safekeepers(*standalone)) == members


@pytest.mark.parametrize("standalone", [[], [False], [True, False], [True, True]])
def test_no_other_cluster_makes_a_timeline_with_fewer_than_three(standalone):
    with pytest.raises(NoRoom):
        choose_safekeepers(with_safekeepers(*standalone))
