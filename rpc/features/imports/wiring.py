"""Builds the components and the API service of imports. Only the edge has them."""

import dataclasses

from quorepo.rpc.edge.wiring.edge import EdgeParts
from quorepo.rpc.features.imports.lfs_import import LfsImports
from quorepo.rpc.features.imports.running import Imports
from quorepo.rpc.features.imports.service import ImportService


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class ImportParts:
    """The components that import repositories and their LFS files from other servers."""

    lfs_imports: LfsImports
    running: Imports
    service: ImportService


def wire_imports(edge: EdgeParts) -> ImportParts:
    """Builds the components that import repositories and their LFS files from other git servers."""
    lfs_imports = LfsImports(
        disk=edge.replica.disk,
        files=edge.lfs.files,
        states=edge.replica.states,
        workers=edge.pools.workers,
        config=edge.config.imports,
        limits=edge.config.limits,
        node=edge.config.node,
    )
    imports = Imports(
        disk=edge.replica.disk,
        guard=edge.access.guard,
        lfs_imports=lfs_imports,
        new_repositories=edge.creation.new_repositories,
        states=edge.replica.states,
        retries=edge.writes.retries,
        visible_repositories=edge.access.visible_repositories,
        origins=edge.base.origins,
        clock=edge.base.clock,
        failures=edge.base.failures,
        metrics=edge.base.metrics,
        imports_config=edge.config.imports,
        limits=edge.config.limits,
        node=edge.config.node,
    )
    service = ImportService(
        disk=edge.replica.disk,
        folder_targets=edge.policy.folder_targets,
        guard=edge.access.guard,
        imports=imports,
        new_repositories=edge.creation.new_repositories,
        peers=edge.external.peers,
        states=edge.replica.states,
        origins=edge.base.origins,
        metrics=edge.base.metrics,
        limits=edge.config.limits,
        node=edge.config.node,
    )
    return ImportParts(lfs_imports, imports, service)
