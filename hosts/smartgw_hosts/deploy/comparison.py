"""Collects the evidence for a `Verdict`: the answers of an app's two versions to the same reads.

The reads are the host's own, for `/` and a few of the pages that it links to. The links are those
of the new version, because a release may remove pages, and so may a rollback.
"""

import asyncio
from typing import Final
from urllib.parse import urlsplit

from smartgw_hosts.deploy.links import allowed_links, page_links
from smartgw_hosts.deploy.reads import get_page
from smartgw_hosts.deploy.verdict import HOME, Answer, ComparedRead, is_decided
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import cancel_and_wait

OLD_VERSION_TIMEOUT: Final = 20.0


async def compare(
    old: AppPool | None, new: AppPool, *, url: str, timeout: float, follows_links: bool
) -> list[ComparedRead]:
    """Try a new version with reads until the verdict is certain, and return the finished ones.

    Args:
        old: The pool that is serving the visitors, if there is an old version.
        url: The app's public URL, or "" if it has none.
        timeout: Seconds that the new version has for each read. Its first page may be slow.
    """
    assert new.provider is not None
    # Visitors may use another of the app's hostnames, and the app may allow only that one.
    served_host = "" if old is None else old.served_host.decode("latin-1")
    host = served_host or urlsplit(url).netloc or new.provider.own_host

    async def read(path: str) -> ComparedRead:
        answer = await get_page(new, host, path, timeout)
        if answer.is_good or old is None:
            return ComparedRead(path=path, new=answer)
        old_answer = await get_page(old, host, path, min(timeout, OLD_VERSION_TIMEOUT))
        return ComparedRead(path=path, new=answer, old=old_answer)

    reads = [await read(HOME)]
    links = await _links_of(new, host, reads[0].new, timeout) if follows_links else []
    tasks = [asyncio.create_task(read(link), name="sidecar-comparison") for link in links]  # noqa: TID251 - the result is read below
    try:
        async for task in asyncio.as_completed(tasks):
            reads.append(task.result())
            if is_decided(reads, pending=1 + len(tasks) - len(reads)):
                break
    finally:
        await cancel_and_wait(*tasks)
    return reads


async def _links_of(version: AppPool, host: str, home: Answer, timeout: float) -> list[str]:
    # In a thread, because this process is serving the visitors.
    links = await asyncio.to_thread(page_links, home.text, host, home.target)
    if not (home.is_good and links):
        return []
    robots = await get_page(version, host, "/robots.txt", min(timeout, OLD_VERSION_TIMEOUT))
    return await asyncio.to_thread(allowed_links, links, robots.text if robots.is_good else "")
