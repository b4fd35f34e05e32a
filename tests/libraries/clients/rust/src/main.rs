//! The job of redis-rs. The package `tests.libraries.clients` describes the arguments and the output.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::{env, error::Error, fs, time::Duration};

use redis::aio::{ConnectionManagerConfig, MultiplexedConnection};
use redis::caching::CacheConfig;
use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use redis::sentinel::{SentinelClientBuilder, SentinelServerType};
use redis::{
    AsyncCommands, AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, IntoConnectionInfo, Msg,
    ProtocolVersion, PushInfo, PushKind, RedisConnectionInfo, Script, TlsCertificates, TlsMode,
};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::sleep;

type Outcome = Result<(), Box<dyn Error>>;

/// A second connection, with a subscription and a client-side cache. Both need RESP3, which is not the default.
struct Subscriber<C>(C, Receiver<PushInfo>);

const NO_SUBSCRIBER: Option<Subscriber<MultiplexedConnection>> = None;
const PAUSE: Duration = Duration::from_millis(100);

fn argument(index: usize) -> String {
    env::args().nth(index).expect("usage: jobs MODE SETTINGS NETWORK")
}

fn local(address: &str) -> String {
    address.replace("10.0.0.", &argument(3))
}

fn name(suffix: impl std::fmt::Display) -> String {
    format!("redis-rs:{}:{suffix}", argument(1))
}

fn expect(what: &str, found: &[Option<u64>], number: u64) {
    if found.is_empty() || found.iter().any(|value| *value != Some(number)) {
        println!("wrong {what}: {found:?} instead of {number}");
    }
}

async fn write_and_read(connection: &mut impl AsyncCommands, number: u64) -> Outcome {
    let plain = name(number);
    let [piped, atomic, scripted, set] =
        ["piped", "atomic", "scripted", "set"].map(|kind| name(format!("{{{number}}}{kind}")));
    let () = connection.set(&plain, number).await?;
    println!("stored {plain} {number}");
    for (key, pipeline) in [(&piped, &mut redis::pipe()), (&atomic, redis::pipe().atomic())] {
        let found: Vec<_> = pipeline.set(key, number).ignore().get(key).query_async(connection).await?;
        println!("stored {key} {number}");
        expect(key, &found, number);
    }
    let script = Script::new("return redis.call('SET', KEYS[1], ARGV[1])");
    let () = script.key(&scripted).arg(number).invoke_async(connection).await?;
    println!("stored {scripted} {number}");
    let found: Vec<_> = connection.mget(&[plain, piped, atomic, scripted]).await?;
    expect("MGET", &found, number);
    let () = connection.sadd(&set, number).await?;
    let member = connection.sscan(&set).await?.next_item().await.transpose()?;
    expect("SSCAN", &[member], number);
    Ok(())
}

async fn notify(
    connection: &mut impl AsyncCommands,
    subscriber: &mut Subscriber<impl AsyncCommands>,
    number: u64,
) -> Outcome {
    let Subscriber(cache, pushes) = subscriber;
    let stored: Option<u64> = connection.get(name("cached")).await?;
    if cache.get::<_, Option<u64>>(name("cached")).await? != stored {
        return Err("the cache is still stale".into()); // a further invalidation would hide a lost one
    }
    let () = connection.set(name("cached"), number).await?;
    let () = connection.publish(name("channel"), number).await?;
    let (mut received, mut fresh) = (false, false);
    for _ in 0..20 {
        received |=
            pushes.try_iter().filter_map(Msg::from_push_info).any(|message| message.get_payload().ok() == Some(number));
        fresh = cache.get::<_, u64>(name("cached")).await? == number;
        if received && fresh {
            return Ok(());
        }
        sleep(PAUSE).await;
    }
    Err(format!("message received: {received}, cache fresh: {fresh}").into())
}

/// Returns only in Sentinel mode, where the application must replace a failed connection.
async fn repeat(
    connection: &mut impl AsyncCommands,
    mut subscriber: Option<Subscriber<impl AsyncCommands>>,
    number: &mut u64,
) -> Outcome {
    loop {
        *number += 1;
        let mut outcome = write_and_read(connection, *number).await;
        if let (Ok(()), Some(subscriber)) = (&outcome, &mut subscriber) {
            outcome = notify(connection, subscriber, *number).await;
        }
        match outcome {
            Ok(()) => println!("done"),
            Err(error) if argument(1) == "sentinel" => return Err(error),
            Err(error) => println!("{error}"),
        }
        sleep(PAUSE).await;
    }
}

/// Forwards pushes, and subscribes again after a disconnection, as the manual advises. The cluster client moves a
/// subscription only when it reloads its slot map, which a disconnection does not trigger, on Redis either.
async fn resubscribe(
    mut connection: ClusterConnection,
    mut pushes: UnboundedReceiver<PushInfo>,
    sender: Sender<PushInfo>,
) {
    while let Some(push) = pushes.recv().await {
        while push.kind == PushKind::Disconnection && connection.subscribe(name("channel")).await.is_err() {
            sleep(PAUSE).await;
        }
        _ = sender.send(push);
    }
}

async fn with_defaults(number: &mut u64) -> Outcome {
    let hosts = ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map(local);
    let (sender, pushes) = channel();
    match argument(1).as_str() {
        "standalone" => {
            let url = format!("redis://{}", hosts[0]);
            let config = ConnectionManagerConfig::new()
                .set_push_sender(sender)
                .set_automatic_resubscription()
                .set_cache_config(CacheConfig::new());
            let mut second =
                Client::open(format!("{url}?protocol=resp3"))?.get_connection_manager_with_config(config).await?;
            second.subscribe(name("channel")).await?;
            let mut connection = Client::open(url)?.get_connection_manager().await?;
            repeat(&mut connection, Some(Subscriber(second, pushes)), number).await
        }
        "sentinel" => {
            let sentinels = hosts.map(|host| ConnectionAddr::Tcp(host, 26379));
            let builder = || SentinelClientBuilder::new(sentinels.clone(), "mymaster", SentinelServerType::Master);
            let config = AsyncConnectionConfig::new().set_push_sender(sender).set_cache_config(CacheConfig::new());
            let mut client = builder()?.set_client_to_redis_protocol(ProtocolVersion::RESP3).build()?;
            let mut second = client.get_async_connection_with_config(&config).await?;
            second.subscribe(name("channel")).await?;
            let mut connection = builder()?.build()?.get_async_connection().await?;
            repeat(&mut connection, Some(Subscriber(second, pushes)), number).await
        }
        _ => {
            let urls = hosts.map(|host| format!("redis://{host}:7379"));
            let builder = ClusterClient::builder(urls.clone()).use_protocol(ProtocolVersion::RESP3);
            let (relay, all_pushes) = unbounded_channel();
            let client = builder.push_sender(relay).cache_config(CacheConfig::new()).build()?;
            let mut second = client.get_async_connection().await?;
            second.subscribe(name("channel")).await?;
            tokio::spawn(resubscribe(second.clone(), all_pushes, sender));
            let mut connection = ClusterClient::new(urls)?.get_async_connection().await?;
            repeat(&mut connection, Some(Subscriber(second, pushes)), number).await
        }
    }
}

async fn with_manual(number: &mut u64) -> Outcome {
    let (password, sentinel_password) = (env::var("APP_PASSWORD")?, env::var("SENTINEL_PASSWORD")?);
    match argument(1).as_str() {
        "standalone" => {
            // manual: redis-rs, standalone
            repeat(&mut connection, NO_SUBSCRIBER, number).await
        }
        "sentinel" => {
            // manual: redis-rs, sentinel
            repeat(&mut connection, NO_SUBSCRIBER, number).await
        }
        _ => {
            // manual: redis-rs, cluster
            repeat(&mut connection, NO_SUBSCRIBER, number).await
        }
    }
}

fn main() -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut number = 0;
    loop {
        let outcome = match argument(2).as_str() {
            "default" => runtime.block_on(with_defaults(&mut number)),
            _ => runtime.block_on(with_manual(&mut number)),
        };
        println!("{}", outcome.unwrap_err());
        std::thread::sleep(PAUSE);
    }
}
