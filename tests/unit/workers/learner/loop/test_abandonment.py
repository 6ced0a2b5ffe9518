"""A loop's generator tells `break` from an exception, however the loop's body passes that on."""

from contextlib import nullcontext, suppress

import pytest

from isles.workers.learner.loop.abandonment import is_unwinding, raise_in_caller, watch_caller


def fail():
    raise KeyError


def plain(loop):
    for _ in loop():
        fail()


def in_a_with_block(loop):
    for _ in loop():
        with nullcontext():
            fail()


def through_finally(loop):
    for _ in loop():
        try:
            fail()
        finally:
            nullcontext()


def past_another_handler(loop):
    for _ in loop():
        try:
            fail()
        except MemoryError:
            continue


def raised_again(loop):
    for _ in loop():
        try:
            fail()
        except KeyError as error:
            if not error.args:
                raise


def left(loop):
    for _ in loop():
        break


def left_from_a_handler(loop):
    for _ in loop():
        try:
            fail()
        except KeyError:
            return


CRASHES = [plain, in_a_with_block, through_finally, past_another_handler, raised_again]


@pytest.mark.parametrize("script", [*CRASHES, left, left_from_a_handler])
def test_only_an_exception_that_leaves_the_loop_is_a_crash(script):
    answers = []

    def loop():
        watch_caller()
        try:
            yield
        except GeneratorExit:
            answers.append(is_unwinding())
            raise

    with suppress(KeyError):
        script(loop)
    assert answers == [script in CRASHES]


@pytest.mark.parametrize("script", [left, left_from_a_handler])
def test_an_error_of_a_closing_loop_is_raised_once_by_the_function_that_has_left_it(script):
    def loop():
        watch_caller()
        try:
            yield
        except GeneratorExit:
            raise_in_caller(ValueError("refused"))
            raise

    with pytest.raises(ValueError, match="refused"):
        script(loop)
    script(lambda: [0])
