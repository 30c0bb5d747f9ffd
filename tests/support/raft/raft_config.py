"""A `RaftConfig` with other values for its fixed limits too."""

from quorepo.cluster.raft.interface import RaftConfig


def raft_config(**values):
    keys = {name: values.pop(name) for name in RaftConfig.model_fields if name in values}
    assert values.keys() <= RaftConfig.__class_vars__
    return RaftConfig(**keys).model_copy(update=values)
