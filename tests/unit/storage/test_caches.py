"""Caches stay within their limits, and drop what was not used for the longest time."""

from cachetools import LRUCache

from quorepo.storage.caches import sized_cache, trim


def test_oversized_value_evicts_all_other_values():
    cache = sized_cache(5, len)
    cache.update(a="xx", b="xx")
    cache["c"] = "x" * 6
    assert list(cache) == ["c"]
    cache["d"] = "x"
    assert list(cache) == ["d"]


def test_trim_evicts_in_lru_order_after_cached_values_grow_in_place():
    cache = LRUCache(10)
    cache.update(a=[], b=[], c=[])
    for key in "cba":
        cache[key].extend([1, 2])
    trim(cache, 4, len)
    assert list(cache) == ["a", "b"]
    trim(cache, 3, len)
    assert list(cache) == ["a"]
