"""Property tests give the same result on every run, however slow the machine is."""

from hypothesis import HealthCheck, settings

settings.register_profile(
    "unit", settings(), deadline=None, derandomize=True, database=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("unit")
