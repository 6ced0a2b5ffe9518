"""Averaging a training loop's metrics without disturbing it."""

import math
import weakref
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils._pytree import tree_map_only

from isles.proto.messages import METRICS_MAX, Progress, pack, unpack
from isles.workers.learner import telemetry
from isles.workers.learner.telemetry import MetricWindow, Reporter


@pytest.fixture
def window():
    return MetricWindow(mock.Mock(param_groups=[{"lr": torch.tensor(0.5)}]))


def sent(*readings):
    """Return the report as a broker reads it, and the warnings."""
    log = mock.Mock()
    reporter = Reporter(torch.nn.Linear(1, 1), "us-0", log, now=0.0)
    for _ in range(2):
        reporter.update(readings, blocked_seconds=1.0, now=4.0)
    report = unpack(pack(Progress(telemetry=reporter.report))).telemetry
    return report, [call.kwargs["text"] for call in log.warning.call_args_list]


def test_the_first_step_is_reported_at_once_and_later_ones_as_means(window):
    assert window.add({"loss": 9}, 0.0)[0] == {"loss": 9, "learning_rate": 0.5}
    assert window.add({"loss": torch.tensor([1.0]), "rare": np.float32(7), "unset": None}, 0.5) is None
    assert window.add({"loss": np.array([2])}, 1.0)[0] == {"loss": 1.5, "rare": 7, "learning_rate": 0.5}
    assert window.add({"learning_rate": 0.1}, 1.1) is None
    assert window.finish()[0] == {"learning_rate": 0.1}
    assert window.finish() is None


def test_each_metric_is_averaged_over_the_ranks_that_report_it():
    report, _ = sent(({"loss": 1.0}, []), None, ({"loss": 3.0, "last_stage": 5.0}, []))
    assert report.metrics == {"loss": 2.0, "last_stage": 5.0}
    assert (report.device, report.blocked_seconds, report.blocked_fraction) == ("3 x cpu", 1.0, 0.25)


@pytest.mark.parametrize("value", [math.nan, -math.inf, 1e308, pytest.param(10**400, id="int"), torch.tensor(math.nan)])
def test_a_value_that_is_not_finite_is_flagged_until_the_next_window(window, value):
    assert sent(window.add({"loss": value}, 0.0))[0].metrics["loss"] is None
    assert sent(window.add({"loss": 1}, 1.0))[0].metrics["loss"] == 1


@pytest.mark.parametrize(
    "bad",
    [
        *({"x": value} for value in ("1.5", [1], {"a": 1}, 1j, object(), np.ones(2), torch.ones(2), torch.ones(0))),
        {"x": torch.ones(1, device="meta")},
        *({name: 1} for name in ("", "x" * 65, "é" * 33, "a\nb", "\x1b[2J", "\ud800", 3)),
    ],
)
def test_an_invalid_metric_is_dropped_with_one_warning(window, bad):
    window.add(bad, 0.0)
    report, [warning] = sent(window.add({**bad, "good": True}, 1.0))
    assert report.metrics == {"good": 1, "learning_rate": 0.5}
    assert warning.startswith("Dropped the metric")


def test_a_bare_tensor_is_explained(window):
    assert "Pass a dict" in sent(window.add(torch.ones(2), 0.0))[1][0]


def test_too_many_metrics_never_displace_the_loss(window):
    reading = window.add({**{f"m{n}": n for n in range(10_000)}, "loss": 2}, 0.0)
    report, [warning] = sent(reading, ({"of_another_rank": 1.0}, []))
    assert (len(report.metrics), report.metrics["loss"]) == (METRICS_MAX, 2)
    assert "first 32" in warning


@pytest.fixture
def device():
    """Make tensors that are not on the CPU, and record for each read whether it would wait."""

    class Remote(torch.Tensor):
        __torch_function__ = torch._C._disabled_torch_function_impl
        is_cpu = False

        def __new__(cls, values):
            made = cls._make_wrapper_subclass(cls, values.shape, dtype=values.dtype)
            made.held = values
            return made

        def to(self, _, non_blocking):
            self.waits.append(not non_blocking)
            return self.held

        @classmethod
        def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
            if operator is torch.ops.aten._local_scalar_dense.default:
                pytest.fail("item() waits for the device")
            return cls(operator(*tree_map_only(cls, lambda one: one.held, args), **(kwargs or {})))

    Remote.waits = []
    return Remote


def test_even_slow_steps_never_wait_for_a_gpu(window, device, monkeypatch):
    events = []

    def record(_):
        events.append(mock.Mock(spec=["query"], query=lambda: False))
        return events[-1]

    monkeypatch.setattr(telemetry, "ASYNC_DEVICES", {"cpu"})
    monkeypatch.setattr(telemetry, "_record_event", record)
    loss, means = device(torch.zeros((), dtype=torch.bfloat16)), []
    for step in range(1, 7):
        loss.held.fill_(step)  # one tensor is reused, as in a CUDA graph
        if reading := window.add({"loss": loss}, 10.0 * step):
            means.append(reading[0]["loss"])
        events[-1].query = lambda step=step: step >= 3
    assert means == [1, 3, 5]
    assert device.waits == [False] * 4


def test_a_device_without_events_is_read_rarely(window, device):
    readings = [window.add({"loss": device(torch.tensor(step))}, 10.0 * step) for step in range(40)]
    assert [one[0]["loss"] for one in readings if one] == [0, 8.5, 24.5]
    assert device.waits == [True] * 3


def test_no_autograd_graph_is_kept(window, device):
    window.add(None, 0.0)
    leaf = device(torch.ones(3)).requires_grad_()
    window.add({"loss": leaf.sum()}, 0.1)
    reference = weakref.ref(leaf)
    del leaf
    assert reference() is None
    assert window.finish()[0]["loss"] == 3


@pytest.mark.parametrize(
    ("name", "host"), [("3f2a9c01b7de", "3f2a9c01b7de"), ("\udcff" + "n" * 99, "\\udcff" + "n" * 58)]
)
def test_the_report_names_the_host_as_far_as_the_wire_allows(name, host, monkeypatch):
    monkeypatch.setattr(telemetry.socket, "gethostname", lambda: name)
    assert sent()[0].host == host
