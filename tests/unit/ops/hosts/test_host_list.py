import pytest

from isles.ops.hosts.host_list import Host, read_hosts
from isles.proto.errors import ConfigError
from isles.proto.run.ids import is_name


def test_entries_become_named_workers():
    hosts = read_hosts("us=gpu1, EU = me@gpu2.example.com:2222,ssh://[2001:db8::1],box/2-3,box/0")
    assert hosts == {
        "us-gpu1": Host("us", "gpu1"),
        "eu-gpu2.example.com-2222": Host("eu", "gpu2.example.com", "me", 2222),
        "remote-2001-db8-1": Host("remote", "2001:db8::1"),
        "remote-box-gpu2": Host("remote", "box", gpus=range(2, 4)),
        "remote-box-gpu0": Host("remote", "box", gpus=range(1)),
    }
    assert hosts["eu-gpu2.example.com-2222"].ssh_arguments == ["-p", "2222", "me@gpu2.example.com"]


def test_long_host_names_give_distinct_valid_ids():
    names = list(read_hosts(f"{'a' * 80}.one,{'a' * 80}.two"))
    assert len(names) == 2
    assert all(map(is_name, names))


def test_no_host_is_named_like_the_log_of_another_hosts_rank():
    assert list(read_hosts("us=a,us=a.rank1")) == ["us-a", "us-a-rank1"]


@pytest.mark.parametrize(
    "entry",
    [
        "-oProxyCommand=x",
        "us=-x",
        "me@-x",
        "-l@x",
        "a b",
        "a;b",
        "$(x)",
        "a`x`",
        "us=",
        "a:0",
        "a:70000",
        "a/3-1",
        "../x=a",
    ],
)
def test_options_and_shell_syntax_are_refused(entry):
    with pytest.raises(ConfigError, match=r"^--hosts: '"):
        read_hosts(entry)


def test_a_repeated_host_is_refused_with_the_way_to_share_it():
    with pytest.raises(ConfigError, match="gpu1/0,gpu1/1"):
        read_hosts("gpu1,me@gpu1")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_file_may_have_comments_and_a_byte_order_mark(tmp_path, encoding):
    (tmp_path / "hosts").write_bytes("# mine, all\r\nus=gpu1  # first\r\n\r\ngpu2\r\n".encode(encoding))
    assert list(read_hosts(f"@{tmp_path}/hosts")) == ["us-gpu1", "remote-gpu2"]


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(ConfigError, match=f"Cannot read the list of hosts {tmp_path}/none"):
        read_hosts(f"@{tmp_path}/none")
