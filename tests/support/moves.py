"""Steps that the tests of renames and folder moves share."""

from quorepo.cluster.state.machine.lookups import access
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetIssuer, SetPolicy
from quorepo.rpc.edge.request.origin import Origin
from quorepo.v1.access_pb2 import Binding, Issuer
from support.access import unique

OPEN = {"allow_http": True, "allow_private": True}


def change(api, **kind):
    """Commits an access change as a node does, and so past the API's checks."""
    proposal = api.under_test.edge.access.access_changes.propose(
        ChangeAccess(**kind), Origin.of_node("admin")
    )
    api.under_test.do(proposal)


def bind(api, *repositories):
    """Stores a binding, and returns a function that reads its paths."""
    issuer, directory = unique("ci"), api.under_test.edge.replica.directory
    change(api, set_issuer=SetIssuer(name=issuer, record=Issuer(name=issuer).SerializeToString()))
    record = Binding(name="b", repositories=repositories).SerializeToString()
    change(api, set_policy=SetPolicy(kind="binding", scope="/", name=f"{issuer}/b", record=record))

    def read():
        rows = api.under_test.do(directory.many_rows(access.policies_on, "binding", ("/",)))
        [row] = [row for row in rows if row.name == f"{issuer}/b"]
        return list(Binding.FromString(row.record).repositories)

    return read
