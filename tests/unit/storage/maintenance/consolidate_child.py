"""A process for test_consolidate.py: replaces all packs by one, and dies where it is told.

Run as: python consolidate_child.py REPOSITORY, which is an encoded PackSetDescription.
"""

import sys

from quorepo.storage.disk.layout import promote_pack, retire_packs
from quorepo.storage.maintenance.maintenance_jobs import Consolidate
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.job_frames import decode
from quorepo.storage.workers.jobs import JobContext

repository = decode(sys.argv[1].encode(), PackSetDescription)
layout = repository.layout
pack = Consolidate(frozenset(repository.packs), layout.new_upload()).run(JobContext(repository))
promote_pack(layout, repository.repository_id, pack.digest)
retire_packs(layout, [(repository.repository_id, digest) for digest in repository.packs])
