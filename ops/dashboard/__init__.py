"""The web dashboard, the Prometheus exporter and the metric sinks. Start at `service.py`."""

from typing import Final

LIBRARIES: Final = ("aiohttp", "plotly", "prometheus_client")
DEFAULT_HOST: Final = "127.0.0.1"
DEFAULT_PORT: Final = 7780
