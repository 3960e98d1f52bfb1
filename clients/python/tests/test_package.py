"""The package's public names."""

import claimlock


def test_public_exports() -> None:
    for name in claimlock.__all__:
        assert hasattr(claimlock, name)
    assert sorted(claimlock.__all__, key=str.casefold) == sorted(set(claimlock.__all__), key=str.casefold)
