"""Builds the web pages, for the edge and for each front."""

from aiohttp.typedefs import Handler

from quorepo.rpc.edge.access.demo_link import DemoLink
from quorepo.rpc.edge.wiring.read_path import ReadParts
from quorepo.rpc.features.web.compared_heads import ComparedHeads
from quorepo.rpc.features.web.downloads import Downloads
from quorepo.rpc.features.web.file_pages import FilePages
from quorepo.rpc.features.web.file_texts import FileTexts
from quorepo.rpc.features.web.folder_pages import FolderPages
from quorepo.rpc.features.web.history_pages import HistoryPages
from quorepo.rpc.features.web.last_commits import LastCommits
from quorepo.rpc.features.web.lfs_page import LfsPage
from quorepo.rpc.features.web.locations import LocationResolver
from quorepo.rpc.features.web.merge_previews import MergePreviews
from quorepo.rpc.features.web.page import Route, SiteRoute
from quorepo.rpc.features.web.ref_lists import RefLists
from quorepo.rpc.features.web.repository_list import RepositoryList
from quorepo.rpc.features.web.search_page import SearchPage
from quorepo.rpc.features.web.sign_in import SignIn
from quorepo.rpc.features.web.site import Site


def wire_site(parts: ReadParts, site_routes: list[SiteRoute], relay: Handler | None) -> Site | None:
    """Builds the web interface from the pages that browse repositories and the extra pages in
    `site_routes`; None if web.enabled is off.
    """
    config, base, replica, access = parts.config, parts.base, parts.replica, parts.access
    if not config.web.enabled:
        return None
    listing = RepositoryList(replica.directory, access.guard, access.visible_repositories)
    demo_link = DemoLink(base.users_file, config)
    sign_in = SignIn(access.cookies, demo_link, access.logins, access.refused_logins)
    return Site(
        auditor=access.auditor,
        cookies=access.cookies,
        directory=replica.directory,
        guard=access.guard,
        logins=access.logins,
        refused_logins=access.refused_logins,
        relay=relay,
        repository_list=listing,
        routes=[*_repository_routes(parts), *site_routes],
        sign_in=sign_in,
        slots=parts.content.read_slots,
        sources=replica.reads.sources,
        stale_reads=replica.stale_reads,
        states=replica.states,
        visible_refs=access.visible_refs,
        failures=base.failures,
        metrics=base.metrics,
        advertise=config.advertise,
    )


def _repository_routes(parts: ReadParts) -> list[Route]:
    base, replica, access, content = parts.base, parts.replica, parts.access, parts.content
    api = parts.config.api
    history = content.history
    last_commits = LastCommits(history, base.memory)
    locations = LocationResolver(content.visible_commits, history)
    texts = FileTexts(history, parts.lfs.files, base.memory, replica.states, api)
    heads = ComparedHeads(
        content.visible_commits, access.guard, replica.stale_reads, access.visible_refs
    )
    previews = MergePreviews(history, api, parts.config.node)
    downloads = Downloads(
        blob_chunks=content.blob_chunks,
        checked_files=replica.checked_files,
        commits=content.visible_commits,
        heads=heads,
        history=history,
        lfs_files=parts.lfs.files,
        memory=base.memory,
        previews=previews,
        reads=replica.reads,
        slots=content.read_slots,
        locations=locations,
        api=api,
    )
    return [
        *FolderPages(history, last_commits, replica.reads, locations, texts, api).routes(),
        *FilePages(
            history, last_commits, base.memory, replica.reads, locations, texts, api
        ).routes(),
        *downloads.routes(),
        *LfsPage(history, parts.lfs.files, replica.states, locations, api).routes(),
        *HistoryPages(
            content.visible_commits,
            downloads,
            heads,
            history,
            parts.lfs.files,
            previews,
            replica.reads,
            texts,
            api,
        ).routes(),
        *RefLists(history, replica.states, access.visible_refs, api).routes(),
        *SearchPage(content.visible_commits, history, replica.reads, api).routes(),
    ]
