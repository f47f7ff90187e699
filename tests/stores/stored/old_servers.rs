//! The limits of old servers and proxies, which these tests imitate with a current Redis.

use std::{
    io::{self, Read as _, Write as _},
    iter,
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use ::redis::{Cmd, Parser, Value};
use peerlimit::{Quota, RateLimiter, stores::redis::Redis};
use peerlimit_testkit::{ports::free_port, servers::Server};

use crate::redis::support::{self, Raw};

use super::{MONTH, QUOTAS, admitted, clocks, strict};

/// The Lua API of Redis 5 and 6 with `lua-replicate-commands no`.
const VERBATIM_REPLICATION: &str = "
    local WRITES = { SET = 1, SETRANGE = 1, DEL = 1, PEXPIRE = 1, LTRIM = 1, RPUSH = 1 }
    local has_read_time, has_written, replicates_effects
    local function checked(call)
        return function(command, ...)
            if WRITES[command] and has_read_time and not replicates_effects then
                error('Write commands not allowed after non deterministic commands')
            end
            has_read_time, has_written = has_read_time or command == 'TIME', has_written or WRITES[command]
            return call(command, ...)
        end
    end
    local redis = { call = checked(redis.call), pcall = checked(redis.pcall), error_reply = redis.error_reply }
    function redis.replicate_commands()
        replicates_effects = replicates_effects or not has_written
        return replicates_effects
    end
";

/// The Lua API of a server that lacks the deprecated `replicate_commands`.
const ONLY_EFFECTS: &str =
    "local redis = { call = redis.call, pcall = redis.pcall, error_reply = redis.error_reply }\n";

/// The Lua API of Redis 5, whose `SET` has no `KEEPTTL`.
const WITHOUT_KEEPTTL: &str = "
    local function call(command, ...)
        assert(command ~= 'SET' or select(3, ...) ~= 'KEEPTTL', 'syntax error')
        return redis.call(command, ...)
    end
    local redis = { call = call, pcall = redis.pcall, error_reply = redis.error_reply }
";

/// A proxy that puts Lua code before each script, and records all answers.
struct Proxy {
    port: u16,
    /// The bytes that the server has sent, for each connection.
    answers: Arc<Mutex<Vec<Vec<u8>>>>,
    has_ended: Arc<AtomicBool>,
}

impl Proxy {
    fn to(server: &Server, lua: &'static str) -> Self {
        let proxy = Self { port: free_port(), answers: Arc::default(), has_ended: Arc::default() };
        let listener = TcpListener::bind(("127.0.0.1", proxy.port)).unwrap();
        let answers = Arc::clone(&proxy.answers);
        let has_ended = Arc::clone(&proxy.has_ended);
        let addr = server.addr();
        thread::spawn(move || {
            for (number, client) in listener.incoming().flatten().take_while(|_| !has_ended.load(SeqCst)).enumerate() {
                let server = TcpStream::connect(&addr).unwrap();
                let [from, to] = [&client, &server].map(|stream| stream.try_clone().unwrap());
                thread::spawn(move || forward_commands(from, to, lua));
                let answers = Arc::clone(&answers);
                answers.lock().unwrap().push(Vec::new());
                thread::spawn(move || {
                    forward_answers(server, client, |bytes| answers.lock().unwrap()[number].extend(bytes))
                });
            }
        });
        proxy
    }

    /// Returns a client with a connection of its own, which has yet to learn the server's clock.
    fn client(&self, user: &str) -> Redis {
        support::with_long_timeouts(Redis::builder(format!("redis://{user}127.0.0.1:{}/", self.port))).build().unwrap()
    }

    fn answers(&self) -> Vec<Value> {
        let mut values = Vec::new();
        for bytes in &*self.answers.lock().unwrap() {
            let mut parser = Parser::new();
            let mut rest = &bytes[..];
            values.extend(iter::from_fn(|| parser.parse_value(&mut rest).ok()));
        }
        values
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.has_ended.store(true, SeqCst);
        let _wakes_the_listener = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn forward_commands(mut client: TcpStream, mut server: TcpStream, lua: &str) -> io::Result<()> {
    let mut parser = Parser::new();
    while let Ok(command) = parser.parse_value(&mut client) {
        let mut args: Vec<Vec<u8>> = ::redis::from_redis_value(command).unwrap();
        if args[0] == b"EVAL" {
            args[1] = [lua.as_bytes(), &args[1]].concat();
        }
        server.write_all(&Cmd::new().arg(args).get_packed_command())?;
    }
    server.shutdown(Shutdown::Both)
}

fn forward_answers(mut server: TcpStream, mut client: TcpStream, record: impl Fn(&[u8])) -> io::Result<()> {
    let mut buffer = [0; 4_096];
    while let length @ 1.. = server.read(&mut buffer)? {
        record(&buffer[..length]);
        client.write_all(&buffer[..length])?;
    }
    client.shutdown(Shutdown::Both)
}

/// Makes each kind of call to a quota of 10,000, and checks the answers. Each call gets a new limiter.
async fn use_up<L: RateLimiter>(limiter: impl Fn() -> L, key: &str) {
    let key = key.as_bytes();
    let decisions = [
        limiter().decide(key, 9_000).await,
        limiter().decide(key, 1_001).await,
        limiter().charge(key, 1_000).await,
        limiter().peek(key).await,
        limiter().refund(key, 30).await,
    ];
    let decisions = decisions.map(Result::unwrap);
    assert_eq!(decisions.map(|decision| decision.remaining), [1_000, 1_000, 0, 0, 30]);
    assert!(decisions[0].allowed && !decisions[1].allowed && !decisions[3].allowed, "{decisions:?}");
}

async fn use_each_script(proxy: &Proxy, key: &str) {
    for quota in QUOTAS {
        use_up(|| strict(&proxy.client(""), quota), key).await;
    }
    // A refill interval with a fraction of a microsecond makes the token bucket answer with a list.
    let quota = Quota::per_day(7).burst(10_000);
    use_up(|| proxy.client("").token_bucket("api", quota), key).await;
    use_up(|| proxy.client("").sliding_log("api", quota), key).await;
}

#[tokio::test]
async fn scripts_write_if_the_server_replicates_them_verbatim() {
    let server = support::start();
    use_each_script(&Proxy::to(&server, VERBATIM_REPLICATION), "ann").await;
}

#[tokio::test]
async fn scripts_need_no_deprecated_function() {
    let server = support::start();
    use_each_script(&Proxy::to(&server, ONLY_EFFECTS), "ann").await;
}

#[tokio::test]
async fn scripts_need_no_keepttl() {
    let server = support::start();
    use_each_script(&Proxy::to(&server, WITHOUT_KEEPTTL), "ann").await;
    let expiries = Raw::connect(&server).await.expiries().await;
    assert!(expiries.len() > QUOTAS.len() && expiries.iter().all(|(_, left)| *left > 0), "{expiries:?}");
}

/// twemproxy 0.4 ends an answer with its first nested list, and passes the rest to its next client.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "shifts the clock of Redis with LD_PRELOAD")]
async fn no_answer_has_a_nested_list() {
    let server = clocks::start(0, "");
    let proxy = Proxy::to(&server, "");
    for lead in [0, -600, 600] {
        clocks::set_lead(&server, lead).await;
        use_each_script(&proxy, &lead.to_string()).await;
    }
    let acl = format!("ACL SETUSER app on >hush {} -time", support::documented_acl());
    let _ok: String = Raw::connect(&server).await.ask(&acl).await;
    assert_eq!(admitted(&strict(&proxy.client("app:hush@"), MONTH), "ann", 1).await, 1);

    let answers = proxy.answers();
    let lists: Vec<_> = answers.iter().filter_map(Value::as_sequence).collect();
    // Under a shifted clock, each of the five calls reports the server's time.
    assert!(lists.len() > 2 * 5 * QUOTAS.len(), "{answers:?}");
    for list in lists {
        assert!(list.iter().all(|part| matches!(part, Value::Int(_) | Value::BulkString(_))), "{list:?}");
    }
}
