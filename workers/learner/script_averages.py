"""Connect a script's average to its engine, in any way of training."""

from collections.abc import Callable

from isles.proto.run.strictness import CHECKS_0_15
from isles.workers.learner.averages.horizon import AverageHorizon
from isles.workers.learner.averages.tensors import AverageTensors
from isles.workers.learner.checks.undeclared_average import UndeclaredAverage
from isles.workers.learner.engine import Engine


def prepare_averages(engine: Engine) -> Callable[[], None]:
    """Look at the average before the join replaces the model's weights. Call the result after the join."""
    options = engine.options
    if not isinstance(options.averages, AverageTensors):
        check = UndeclaredAverage(options.model, options.optimizers)

        def watch() -> None:
            if engine.record.strictness >= CHECKS_0_15:
                options.checks.add(check)
                engine.after_sync.append(check.after_sync)

        return watch
    horizon = AverageHorizon(options.averages, lambda: engine.view)

    def start() -> None:
        horizon.start()
        engine.before_step.append(horizon.after_step)
        engine.after_sync.append(horizon.probe.after_sync)
        engine.around_batches.append(horizon.around_batches)
        engine.on_final_weights.append(horizon.finish)

    return start
