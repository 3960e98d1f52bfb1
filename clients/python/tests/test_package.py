"""The package's public names."""

import claimlock


def test_the_public_names_are_all_there() -> None:
    for name in claimlock.__all__:
        assert hasattr(claimlock, name)
    assert sorted(claimlock.__all__, key=str.casefold) == sorted(set(claimlock.__all__), key=str.casefold)
