"""Retired sites and values that are not finite leave the mean of the other sites intact."""

import pytest

from isles.ops.monitor.sites import site_mean, site_views
from isles.ops.terminal.sites import render_sites
from isles.proto.messages import ReportInfo, SiteInfo, Status
from isles.proto.observability.site_mean import is_better


def report(loss):
    return ReportInfo(seq=1, name="", value=0.0, versions={0: 1}, reporter="w", unix=0.0, metrics={"loss": loss})


def site(name, share, loss, **fields):
    return SiteInfo(site=name, intended_share=share, validation=report(loss), **fields)


def status(*sites):
    return Status.model_construct(sites=sites, progress=0.5, fragments=())


def test_a_loss_that_is_not_finite_is_left_out_and_named():
    mean = site_mean(status(site("a", 0.6, 1.0), site("b", 0.2, 3.0), site("c", 0.2, None)))
    assert mean.metrics == {"loss": pytest.approx(1.5)}
    assert (mean.worst_site, mean.missing_sites) == ("c", ("c",))
    assert mean.notes == ("The mean lacks the values of c that are not finite.",)
    assert site_mean(status(site("c", 1.0, None))).metrics == {"loss": None}


def test_the_table_gives_each_sites_validation_rows_and_no_mean_of_them():
    def counted(name, rows):
        metrics = {"loss": 1.0, "num_examples": rows, "accuracy": 0.5}
        return SiteInfo(site=name, intended_share=0.5, validation=report(1.0).changed(metrics=metrics))

    found = status(counted("a", 8.0), counted("b", 1000.0))
    assert site_mean(found).metrics == {"loss": 1.0, "accuracy": 0.5}
    table = render_sites(site_views(found), site_mean(found), is_live=False)[0]
    assert [str(column.header) for column in table.columns[6:]] == ["loss", "accuracy", "validated at", "on rows"]
    assert list(map(str, table.columns[-1].cells)) == ["8", "1,000", ""]


def test_a_retired_site_is_left_out_and_the_table_explains_it_and_the_pace():
    found = status(site("a", None, 1.0, paced_by="b"), site("b", None, 2.0), site("c", None, 9.0, retired="revoked"))
    mean = site_mean(found)
    assert (mean.metrics, mean.worst_site, mean.missing_sites) == ({"loss": 1.5}, "b", ())
    text = "\n".join(map(str, render_sites(site_views(found), mean, is_live=True)))
    assert "b sets the pace for a" in text
    assert "c is not in the weights or the mean: its key is revoked" in text


@pytest.mark.parametrize(
    ("large", "small", "best", "wins"),
    [
        (0.9, None, {"large": 1.0, "small": 9.0}, True),
        (1.1, None, {"large": 1.0, "small": 9.0}, False),
        (1.1, None, {"large": 1.0}, False),
        (1.1, 9.0, {"large": 1.0}, True),
        (None, 0.1, {"large": 1.0, "small": 9.0}, False),
    ],
)
def test_the_best_model_is_chosen_on_the_sites_with_finite_losses(large, small, best, wins):
    assert is_better({"large": large, "small": small}, best, {"large": 0.9, "small": 0.1}) == wins
