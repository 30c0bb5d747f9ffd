"""Builds the web pages, for the edge and for each front."""

from __future__ import annotations

from quorepo.rpc.edge.access.demo_link import DemoLink
from quorepo.rpc.edge.web.compared_heads import ComparedHeads
from quorepo.rpc.edge.web.downloads import Downloads
from quorepo.rpc.edge.web.file_pages import FilePages
from quorepo.rpc.edge.web.file_texts import FileTexts
from quorepo.rpc.edge.web.folder_pages import FolderPages
from quorepo.rpc.edge.web.history_pages import HistoryPages
from quorepo.rpc.edge.web.last_commits import LastCommits
from quorepo.rpc.edge.web.lfs_page import LfsPage
from quorepo.rpc.edge.web.merge_previews import MergePreviews
from quorepo.rpc.edge.web.page import Route, SiteRoute
from quorepo.rpc.edge.web.ref_lists import RefLists
from quorepo.rpc.edge.web.repository_list import RepositoryList
from quorepo.rpc.edge.web.search_page import SearchPage
from quorepo.rpc.edge.web.sign_in import SignIn
from quorepo.rpc.edge.web.site import Site
from quorepo.rpc.edge.web.spots import Spots
from quorepo.rpc.edge.wiring.read_path import ReadPath


def web_site(parts: ReadPath, site_routes: list[SiteRoute]) -> Site | None:
    """Returns the repositories' pages together with `site_routes`; None if pages are off."""
    config = parts.config
    if not config.web.enabled:
        return None
    listing = RepositoryList(parts.directory, parts.guard, parts.visible_repositories)
    demo_link = DemoLink(parts.users_file, config)
    sign_in = SignIn(parts.cookies, demo_link, parts.logins, parts.refused_logins)
    return Site(
        auditor=parts.auditor,
        cookies=parts.cookies,
        directory=parts.directory,
        guard=parts.guard,
        logins=parts.logins,
        refused_logins=parts.refused_logins,
        repository_list=listing,
        routes=[*_repository_routes(parts), *site_routes],
        sign_in=sign_in,
        slots=parts.read_slots,
        sources=parts.reads.sources,
        stale_reads=parts.stale_reads,
        states=parts.states,
        visible_refs=parts.visible_refs,
        failures=parts.failures,
        metrics=parts.metrics,
        advertise=config.advertise,
    )


def _repository_routes(parts: ReadPath) -> list[Route]:
    api = parts.config.api
    history = parts.history
    last_commits = LastCommits(history, parts.memory)
    spots = Spots(parts.visible_commits, history)
    texts = FileTexts(history, parts.lfs_files, parts.memory, parts.states, api)
    heads = ComparedHeads(parts.visible_commits, parts.guard, parts.stale_reads, parts.visible_refs)
    previews = MergePreviews(history, api, parts.config.node)
    downloads = Downloads(
        blob_chunks=parts.blob_chunks,
        checked_files=parts.checked_files,
        commits=parts.visible_commits,
        heads=heads,
        history=history,
        lfs_files=parts.lfs_files,
        memory=parts.memory,
        previews=previews,
        reads=parts.reads,
        slots=parts.read_slots,
        spots=spots,
        api=api,
    )
    return [
        *FolderPages(history, last_commits, parts.reads, spots, texts, api).routes(),
        *FilePages(history, last_commits, parts.memory, parts.reads, spots, texts, api).routes(),
        *downloads.routes(),
        *LfsPage(history, parts.lfs_files, parts.states, spots, api).routes(),
        *HistoryPages(
            downloads, heads, history, parts.lfs_files, previews, parts.reads, texts, api
        ).routes(),
        *RefLists(history, parts.states, parts.visible_refs, api).routes(),
        *SearchPage(history, parts.reads, api).routes(),
    ]
