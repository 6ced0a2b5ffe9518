"""Flower baseline: a FedAvg server and one client for each hospital, through `start_server` and `start_client`."""

import math
import socket
from functools import partial
from typing import Any

import torch
from flwr.client import NumPyClient, start_client
from flwr.common import FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerConfig, start_server
from flwr.server.strategy import FedAvg

from benchmarks.hospitals.processes import Run, Site
from benchmarks.hospitals.training import inner_step, new_model, weights_of


class FedAvgWithBudget(FedAvg):  # type: ignore[misc, unused-ignore] # Any where the library is not installed
    """FedAvg that adds rounds for a missing site's steps. Only the first round waits for all sites to connect."""

    def __init__(self, run: Run) -> None:
        model, _ = new_model(run.settings)
        initial = ndarrays_to_parameters([torch.tensor(weights_of(model)).numpy()])
        super().__init__(fraction_evaluate=0.0, initial_parameters=initial)
        self._run = run
        self._steps_left = run.settings.total_steps
        self._round_steps = self._num_failures = 0

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> list[Any]:
        if self._steps_left <= 0:
            return []
        if server_round == 1:
            client_manager.wait_for(len(self._run.hospitals))
        clients = [client for client, _ in super().configure_fit(server_round, parameters, client_manager)]
        self._round_steps = min(self._run.settings.round_steps, math.ceil(self._steps_left / len(clients)))
        return [(client, FitIns(parameters, {"steps": self._round_steps})) for client in clients]

    def aggregate_fit(self, server_round: int, results: list[Any], failures: list[Any]) -> Any:
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        self._steps_left -= self._round_steps * len(results)
        self._num_failures += len(failures)
        if parameters is not None and self._steps_left <= 0:
            weights = parameters_to_ndarrays(parameters)[0].tolist()
            self._run.report("server", weights=weights, rounds=server_round, failures=self._num_failures)
        return parameters, metrics


class Client(NumPyClient):  # type: ignore[misc, unused-ignore]
    def __init__(self, site: Site) -> None:
        self._site = site
        self._model, self._optimizer = new_model(site.run.settings)
        self._batches = site.batches()

    def fit(self, parameters: list[Any], config: dict[str, Any]) -> tuple[list[Any], int, dict[str, Any]]:
        torch.nn.utils.vector_to_parameters(torch.tensor(parameters[0]), self._model.parameters())
        self._site.wait_for_all()
        for _ in range(config["steps"]):
            inner_step(self._model, self._optimizer, *next(self._batches))
            self._site.pad_step()
        return [torch.tensor(weights_of(self._model)).numpy()], len(self._site.hospital.training), {}


def serve(run: Run, address: str) -> None:
    rounds_max = run.settings.rounds * len(run.hospitals)
    config = ServerConfig(num_rounds=rounds_max, round_timeout=run.settings.round_timeout_seconds)
    start_server(server_address=address, config=config, strategy=FedAvgWithBudget(run))


def learn(address: str, site: Site) -> None:
    start_client(server_address=address, client=Client(site).to_client())


def is_listening(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def train(run: Run) -> dict[str, Any]:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        host, port = probe.getsockname()
    run.fork("server", partial(serve, run, f"{host}:{port}"))
    run.wait(partial(is_listening, host, port), "Flower's server")
    return run.train(partial(learn, f"{host}:{port}"), ["server"])
