"""Several outers divide the fragments of a run."""


def fields(logger, event, key):
    return [found[key] for _, name, found in logger.records if name == event]


def merge_both(cluster, learner, seed):
    for fragment in (0, 1):
        learner.contribute(cluster.delta(seed, fragment), fragment)
    cluster.until(lambda: all(learner.row(fragment).state == "merged" for fragment in (0, 1)))


def test_a_fragment_moves_with_a_checkpoint_and_frees_its_memory(cluster, learners):
    outer, first, _ = cluster.outer("first")
    merge_both(cluster, learners[0], 1)
    before = outer._resources.states.bytes_in_memory
    _, second, _ = cluster.outer("second")
    cluster.until(lambda: "state.recovered" in second.events())
    [moved] = fields(first, "outer.released", "fragment")
    assert fields(second, "state.recovered", "checkpoint") == [1]
    assert fields(second, "state.recovered", "num_versions") == [0]
    assert outer._resources.states.bytes_in_memory == before - 12 * cluster.manifest.fragments[moved].num_values
    merge_both(cluster, learners[0], 2)
    assert fields(second, "round.merged", "fragment") == [moved]
    assert fields(first, "round.merged", "fragment")[2:] == [1 - moved]


def test_a_merge_in_progress_is_committed_before_its_fragment_moves(cluster, learners):
    _, first, jobs = cluster.outer("first")
    jobs.is_holding = True
    for fragment in (0, 1):
        learners[0].contribute(cluster.delta(1, fragment), fragment)
    cluster.until(lambda: jobs.num_held == 2)
    _, second, _ = cluster.outer("second")
    cluster.run(10.0)
    assert "outer.leased" not in second.events()
    jobs.release()
    cluster.until(lambda: "outer.leased" in second.events())
    assert sorted(fields(first, "round.merged", "fragment")) == [0, 1]
    assert "outer.fenced" not in cluster.broker_logger.events()


def test_a_fragment_returns_when_its_new_outer_dies(cluster, learners):
    _, first, _ = cluster.outer("first")
    cluster.run(0.5)
    other, second, _ = cluster.outer("second")
    cluster.until(lambda: "outer.leased" in second.events())
    merge_both(cluster, learners[0], 1)
    cluster.outers.remove(other)
    merge_both(cluster, learners[0], 2)
    assert first.events().count("round.merged") == 3
    assert max(fields(first, "state.recovered", "num_versions")) == 1


def test_a_fragment_moves_even_if_its_checkpoint_cannot_be_written(cluster, learners):
    outer, _, _ = cluster.outer("first")
    merge_both(cluster, learners[0], 1)
    for _ in range(outer._resources.checkpoints.num_max):
        outer._resources.checkpoints.join(lambda release: None)
    _, second, _ = cluster.outer("second")
    cluster.until(lambda: "state.recovered" in second.events())
    assert fields(second, "state.recovered", "num_versions") == [1]
    merge_both(cluster, learners[0], 2)
