"""The machine against a model of plain dicts (support/state/state_model.py), under Hypothesis."""

from hypothesis import HealthCheck, settings
from support.state.state_model import AgainstModel

AgainstModel.TestCase.settings = settings(
    max_examples=120,
    stateful_step_count=30,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
TestMachineAgainstModel = AgainstModel.TestCase
