"""Check the figures in the README and the manual against the committed results."""

import json
import re
from argparse import Namespace
from itertools import product
from pathlib import Path
from statistics import fmean, median_low

import pytest

ROOT = Path(__file__).resolve().parents[2]
README, MANUAL = "README.md", "docs/benchmarks.md"
METHOD, QUALITY = "benchmarks/wan/README.md", "benchmarks/quality/README.md"


def plain(text):
    """Drop emphasis, line breaks and the targets of links."""
    return " ".join(re.sub(r"\[([^]]*)]\([^)]*\)", r"\1", text).replace("**", "").split())


def read(page):
    return (ROOT / page).read_text(encoding="utf-8")


def absent(page, *phrases):
    return [phrase for phrase in phrases if phrase not in plain(read(page))]


def absent_figures(page, *figures):
    """Return those that the page lacks as whole numbers, in whichever sentence or table."""
    return [one for one in figures if not re.search(rf"(?<![\d.]){re.escape(one)}(?!\.?\d)", plain(read(page)))]


def percent(fraction, digits=0):
    return f"{100 * fraction:.{digits}f} %"


@pytest.fixture
def study(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.wan.loss import Runs, make_study

    return make_study(Runs.read(ROOT / "benchmarks/wan/wan.json"))


@pytest.fixture
def long_study(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.wan.long_run import RECIPE, LongStudy, Runs

    return LongStudy(Runs.read(ROOT / "benchmarks/wan/long_run.json"), RECIPE.steps)


@pytest.fixture
def vocabulary_study(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.wan.long_run import VOCABULARY, Runs, VocabularyStudy

    return VocabularyStudy(Runs.read(ROOT / "benchmarks/wan/vocabulary.json"), VOCABULARY.steps)


@pytest.fixture
def rows(study):
    from benchmarks.wan.loss_report import saved_rows

    return saved_rows(study)


def test_the_tables_of_the_slow_link_are_the_commands_output(study, rows):
    from benchmarks.wan.loss_report import report, search_table, table

    list(report(study, rows))  # its comparisons add searches
    for page, lines in ((MANUAL, table(study, rows)), (METHOD, search_table(study))):
        assert "\n".join(lines) + "\n\n" in read(page)


def test_the_published_runs_have_the_full_size_and_meet_their_limits(study, rows):
    from benchmarks.wan.loss_job import Job
    from benchmarks.wan.loss_report import limits

    assert study.base == Job()
    assert [one.holds for one in limits(study, rows)] == 4 * [True]


def test_the_method_states_how_far_the_cores_were_a_limit(rows):
    late = [(row.job.method, row.result.get("late_fraction", 0)) for row in rows.values()]
    ours = max(fraction for method, fraction in late if method == "isles")
    assert not absent_figures(METHOD, percent(ours, 1), percent(max(fraction for _, fraction in late)))


def section(page, title):
    return read(page).split(f"\n## {title}\n")[1].split("\n## ")[0]


def gap(row, baseline, digits=1):
    return percent(row.loss / baseline.loss - 1, digits)


def gain(study, row):
    """Return the speed-up over the best single machine."""
    ratio, bound = study.speed_up_over_best(row)
    return f"{bound}{ratio:.1f}"


def test_the_readmes_table_follows_from_the_runs(study, rows, long_study, vocabulary_study):
    muon, words = long_study.rows(), vocabulary_study.rows()
    expected = [
        [gain(vocabulary_study, words["isles"]), gap(words["isles"], words["data-parallel"])],
        [gain(long_study, muon["isles"]), gap(muon["isles"], muon["data-parallel"])],
        [gain(long_study, muon["preset"]), gap(muon["preset"], muon["data-parallel"])],
        [gain(study, rows["isles"]), gap(rows["isles"], rows["data-parallel"])],
    ]
    _, _, *lines = (line for line in section(README, "Results").splitlines() if line.startswith("|"))
    assert [[plain(cell) for cell in line.split("|")[2:-1]] for line in lines] == expected
    same, _ = study.speed_up(rows["isles"], "adamw")
    size = f"{muon['isles'].result['parameters']:,}"
    assert not absent_figures(README, f"1/{muon['isles'].traffic_saving:.0f}", f"{same:.1f}", size)
    shorter = gap(rows["isles-shorter"], rows["alone-shorter"], 0)
    assert f"[{shorter}]({MANUAL}#four-workers-on-a-slow-link)" in read(README)


def test_the_claims_about_the_slow_link_follow_from_its_runs(study, rows):
    ours, plan = rows["isles"], study.plan()
    assert not absent(
        MANUAL,
        f"1/{ours.traffic_saving:.0f} of data parallel's traffic",
        f"{gap(rows['isles-shorter'], rows['alone-shorter'], 0)} above one machine",
        f"a median of {median_low(steps for steps, _ in ours.result['intervals'])} steps",
        f"predicted {plan['interval_steps']} steps, {plan['rounds']:.0f} rounds and {plan['seconds']:.0f} s",
    )


def test_the_long_runs_tables_and_figures_follow_from_its_runs(long_study):
    from benchmarks.wan.long_run import RECIPE, table
    from benchmarks.wan.loss_report import search_table

    assert long_study.base == RECIPE
    for page, lines in ((MANUAL, table(long_study)), (METHOD, search_table(long_study))):
        assert "\n".join(lines) + "\n" in read(page)
    assert not absent(MANUAL, f"1/{long_study.rows()['isles'].traffic_saving:.0f} of data parallel's traffic")


def test_the_vocabularys_tables_follow_from_its_runs(vocabulary_study):
    from benchmarks.wan.long_run import VOCABULARY, table
    from benchmarks.wan.loss_report import search_table

    assert vocabulary_study.base == VOCABULARY
    for page, lines in ((MANUAL, table(vocabulary_study)), (METHOD, search_table(vocabulary_study))):
        assert "\n".join(lines) + "\n" in read(page)
    assert not absent_figures(MANUAL, f"1/{vocabulary_study.rows()['isles'].traffic_saving:.0f}")


def test_the_plot_shows_the_published_runs(long_study):
    from benchmarks.wan.loss_report import legend_of

    legends = [legend_of(name, row) for name, row in long_study.rows().items()]
    assert len(legends) == 4
    assert not absent("docs/loss-against-time.svg", *legends)


def test_the_claims_about_the_scorecard_follow_from_its_record():
    runs = json.loads(read("benchmarks/quality/scorecard.json"))["runs"]
    loss = {run["key"]: fmean(one["loss"] for one in runs if one["key"] == run["key"]) for run in runs}
    assert not absent(
        QUALITY,
        f"on {len(loss)} workloads",
        f"`added-workers` ends {percent(loss['added-workers'] / loss['replaced-workers'] - 1)} above",
        f"| {loss['slow-link-small-batch']:.3g} |",
        f"| {loss['few-rounds-low-rate']:.3f} |",
    )

    def worst_ratio(name):
        """Return the worst seed's loss over the mean reference, which only the page has."""
        reference = re.search(rf"\| `{name}` \| \d+ \| [\w ]+ \| ([\d.]+) ", read(QUALITY))[1]
        return max(run["loss"] for run in runs if run["key"] == name) / float(reference)

    assert f"[{worst_ratio('slow-link-small-batch'):.1f} times]({QUALITY}#" in read(README)
    assert f"[{percent(worst_ratio('few-rounds-low-rate') - 1)}]({QUALITY}#" in read(README)


def test_the_readmes_worst_long_run_follows_from_its_record():
    runs = [run for run in json.loads(read("benchmarks/quality/long_runs.json"))["runs"] if "workers=8" in run["key"]]
    ours = max(run["loss"] for run in runs if run["num_rounds"])
    parallel = min(run["loss"] for run in runs if not run["num_rounds"])
    assert f"[{percent(ours / parallel - 1, 1)}]({MANUAL}#long-runs)" in read(README)


@pytest.fixture
def record(monkeypatch):
    """Return a function that loads the committed results of a quality study."""
    monkeypatch.syspath_prepend(str(ROOT))
    from benchmarks.convergence.results import Results

    return lambda name, **size: Results.load(ROOT / f"benchmarks/quality/{name}.json", size)


def test_the_tables_of_long_and_short_runs_are_the_commands_output(record, monkeypatch):
    from benchmarks.quality import long_runs, speed_up

    monkeypatch.setattr(speed_up.Study, "_train", lambda _, cell, _seed: pytest.fail(f"the record lacks {cell}"))
    study = speed_up.Study(None, record("long_runs"), long_runs.SEEDS)
    _, *lines = long_runs.table(study, ["deep-gpt"], [4, 8], long_runs.STEPS)
    assert "\n".join(lines).replace("deep-gpt", "GPT") + "\n\n" in read(MANUAL)

    study = speed_up.Study(None, record("speed_up", text="tinyshakespeare.txt"), [4])
    sizes = {"workloads": speed_up.RATES, "steps": [100, 400], "workers": [2, 4, 8], "round_steps": [1.0, 32.0]}
    lines = speed_up.table(study, Namespace(**sizes, slow="outer", step_seconds=0.04, min_rounds=None))
    assert "\n".join(lines) + "\n\n" in read(MANUAL)

    slow_rounds = speed_up.round_time(32.0)
    cells = (speed_up.Cell(name, count, 100, slow_rounds) for name, count in product(speed_up.RATES, (2, 4, 8)))
    assert f"[{min(study.measure(cell).speed_up for cell in cells):.2f}]({MANUAL}#short-runs)" in read(README)


def test_the_comparison_with_data_parallel_follows_from_its_record(record):
    from benchmarks.quality.cases import DATA_PARALLEL, WORKLOADS, Trial

    results, expected, worst = record("no_sweep"), [], 0.0
    for workload in WORKLOADS:
        parallel = results.losses(Trial(workload, DATA_PARALLEL, workload.rate).key)
        for method in workload.methods[1:] if parallel else ():
            runs = results.of(Trial(workload, method, workload.rate).key).values()
            gaps = [100 * (run.loss / parallel[run.seed] - 1) for run in runs]
            assert len(gaps) == 3
            worst = max(worst, *gaps)
            expected.append(
                f"| {workload.rate} | {fmean(parallel.values()):.3f} | {fmean(run.loss for run in runs):.3f} "
                f"| {fmean(gaps):+.1f} % | {max(gaps):+.1f} % "
                f"| 1/{64 / fmean(run.bits_up + run.bits_down for run in runs):.0f} |"
            )
    assert len(expected) == 5
    assert not absent(MANUAL, *expected)
    assert f"[{worst:.0f} %]({MANUAL}#against-data-parallel)" in read(README)


def test_each_linked_cost_in_the_readme_stands_in_the_section_that_it_links():
    links = re.findall(r"\[([\d.]+(?: %| times)?)]\(([^#)]+)#([^)]+)\)", read(README))
    assert len(links) >= 5
    for figure, page, anchor in links:
        sections = re.split(r"^#+ ", read(page), flags=re.MULTILINE)
        [section] = (one for one in sections if one.lower().replace(" ", "-").startswith(f"{anchor}\n"))
        assert re.search(rf"(?<![\d.]){re.escape(figure)}(?!\d)", plain(section)), (figure, anchor)
