"""`make fuzz` is not part of CI, so this shows that its targets still fit the parsers."""

from fuzz.targets import all_targets


def test_every_target_accepts_its_seeds(tmp_path):
    for name, (target, seeds) in all_targets(tmp_path).items():
        for seed in seeds:
            answer = target(seed)
            assert not (name.startswith("fetch") and b"ERR " in answer), answer
