"""Sample plans and measurements of a load test."""

from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.plan import LoadPlan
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
