"""Sample plans and measurements of a load test."""

from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.plan import LoadPlan
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.stages import parse_stages
from zzol_relay.loadtest.thresholds import parse_threshold


def plan_with(*thresholds, **more):
    load = {"rooms": 4, "players": 5, "publishers": 5, "rate": 2, "size": 100, "seconds": 2, "drops": 0, "patience": 5}
    return LoadPlan(thresholds=tuple(map(parse_threshold, thresholds)), **load | more)


def meter_with(latencies, **counts):
    meter = Meter()
    meter.counts.update(counts)
    for name, samples in latencies.items():
        for seconds in samples:
            meter.took[name].add(seconds)
    return meter


def staged(text, *thresholds):
    stages = parse_stages(text.split())
    return plan_with(*thresholds, stages=stages, rooms=max(each.rooms for each in stages), seconds=stages[-1].end)


def result_of(stages_or_seconds, *thresholds, errors=None, faults=(), requests=100, cpu=0.1):
    """A run with this many requests in each second. ``errors`` maps a second to the number of them that fail."""
    is_staged = isinstance(stages_or_seconds, str)
    plan = staged(stages_or_seconds, *thresholds) if is_staged else plan_with(*thresholds, seconds=stages_or_seconds)
    result = Result(plan, "here", faults=list(faults), whole_seconds=plan.seconds)
    result.verdict["expected"] = 1
    result.cpu[0] = [cpu] * plan.seconds
    for second in range(plan.seconds):
        failed = (errors or {}).get(second, 0)
        counts = {"sent": requests, "acknowledged": requests - failed, "uncertain": failed, "errors": failed}
        result.add(second, meter_with({"tap": [0.01]}, **counts))
    return result
