"""What INFO, the Prometheus metrics and the log report about overload."""

from respkv.reporting.histogram import Histogram
from respkv.server.metrics.gauges import node_metrics
from respkv.server.metrics.overload import LOG_INTERVAL_S, NAMES_MAX, WINDOW_S, _Ranking
from respkv.shard.overload.line import Line
from tests.sim.cluster import Sim


def names(field):
    return [part.partition("=")[0] for part in field.split(",")]


def test_an_overloaded_node_names_its_busiest_commands_and_clients():
    with Sim(nodes=1) as sim:
        server = sim["a"].server
        ids = [sim.connect("a").pipeline("CLIENT ID", each)[0] for each in ("CLIENT SETNAME a,b=c", "PING", "PING")]
        named, first, second = (server.clients[each] for each in ids)
        stats = server.budget.stats
        line, stats.dropped = Line(server.clock.now, stats), 7
        line.join(named)

        def load(seconds):
            for _ in range(round(seconds)):
                stats.served_s.update({(b"KEYS", named): 0.3, (b"EVAL", first): 0.2, (b"eval", second): 0.2})
                stats.served_s[b"not a command", None] = 0.1
                sim.run(1)

        load(3 * WINDOW_S)
        info, [event] = sim.info("a", "respkv"), sim.events("node_overloaded")
        assert names(info["busiest_commands"]) == names(event["commands"]) == ["eval", "keys", "other"]
        assert names(info["busiest_clients"]) == names(event["clients"]) == ["default@127.0.0.1", "a%2Cb%3Dc", "other"]
        sim.call("a", "ACL SETUSER app on >secret +info")
        assert b"\r\nbusiest_clients:\r\n" in sim.connect("a").pipeline("AUTH app secret", "INFO respkv")[1]
        metrics = {each.name: each.samples for each in node_metrics(server.metric_sources, Histogram()).collect()}
        assert metrics["respkv_dropped_commands"][0].value == int(info["dropped_commands"]) == 7
        assert min(metrics["respkv_queue_delay_seconds"][0].value, int(info["queue_delay_ms"])) > 0
        load(LOG_INTERVAL_S)
        assert len(sim.events("node_overloaded")) == 2

        line.since.clear()
        sim.call("a", "CONFIG RESETSTAT")
        sim.run(3 * WINDOW_S)
        info = sim.info("a", "respkv")
        assert (info["queue_delay_ms"], info["dropped_commands"], info["busiest_clients"]) == ("0", "0", "")


def test_a_ranking_is_bounded_and_keeps_the_busiest():
    ranking = _Ranking()
    ranking.add(b"busy", 1.0)
    for number in range(2 * NAMES_MAX):
        ranking.add(b"%d" % number, 0.001)
    assert len(ranking.seconds) <= NAMES_MAX
    assert ranking.take(2.0).startswith("busy=0.500,")
