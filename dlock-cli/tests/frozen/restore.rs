//! Writes a sample into a server, with the server's own protocol or tools.

use crate::sample::{path, read};
use dlock_fixtures::{ConsulServer, EtcdServer, MariaDbServer, PostgresServer, RedisServer, TestServer};
use serde_json::Value;
use std::any::Any;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Returns the process that keeps a session open, if the store needs one. It ends when its standard input is closed.
pub(crate) fn restore(store: &str, server: &dyn TestServer, name: &str) -> Option<Child> {
    let sql = || read(&format!("{name}.sql"));
    let rows = || read(&format!("{name}.jsonl")).lines().map(|line| line.parse().unwrap()).collect::<Vec<Value>>();
    let port = server.port();
    match store {
        "postgres" => drop(downcast::<PostgresServer>(server).sql(&sql())),
        "mariadb" => drop(downcast::<MariaDbServer>(server).sql(&sql())),
        "redis" => into_redis(downcast(server), &rows()),
        "etcd" => into_etcd(downcast(server), &rows()),
        "consul" => into_consul(downcast(server), &rows()),
        "zk" => return Some(into_zookeeper(port, name)),
        "nats" => into_nats(port, &rows()),
        "mongo" => into_mongo(port, &std::fs::read(path(&format!("{name}.bson"))).unwrap()),
        _ => rows().iter().for_each(|row| send_http(port, login_of(store), row)),
    }
    None
}

pub(crate) fn downcast<S: TestServer>(server: &dyn TestServer) -> &S {
    (server as &dyn Any).downcast_ref().unwrap()
}

/// A string without its quotes, or other JSON.
fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream
}

fn into_redis(server: &RedisServer, commands: &[Value]) {
    for command in commands {
        let words: Vec<_> = command.as_array().unwrap().iter().map(|word| word.as_str().unwrap()).collect();
        let reply = server.command(&words);
        assert!(reply == "OK" || reply.parse::<u32>().is_ok_and(|count| count > 0), "{command}: {reply}");
    }
}

fn into_etcd(server: &EtcdServer, rows: &[Value]) {
    for row in rows {
        let mut put = vec!["put".to_owned(), text(&row["key"]), text(&row["value"])];
        if row["is_ephemeral"] == true {
            let granted = server.ctl(&["lease", "grant", "3600"]);
            put.push(format!("--lease={}", granted.split(' ').nth(1).unwrap()));
        }
        server.ctl(&put.iter().map(String::as_str).collect::<Vec<_>>());
    }
}

fn into_consul(server: &ConsulServer, rows: &[Value]) {
    for row in rows {
        let mut path = format!("/v1/kv/{}?flags={}", text(&row["key"]).replace('%', "%25"), row["flags"]);
        if row["is_ephemeral"] == true {
            let settings = r#"{"Behavior": "delete", "TTL": "3600s", "Checks": []}"#;
            let session: Value = server.api("PUT", "/v1/session/create", settings).parse().unwrap();
            path += &format!("&acquire={}", text(&session["ID"]));
        }
        server.api("PUT", &path, &text(&row["value"]));
    }
}

fn into_zookeeper(port: u16, name: &str) -> Child {
    const SCRIPT: &str = "
import json, sys
from kazoo.client import KazooClient
client = KazooClient(f'127.0.0.1:{sys.argv[1]}', timeout=40)
client.start(30)
for row in map(json.loads, open(sys.argv[2], encoding='utf-8')):
    client.create(row['key'], row['value'].encode(), ephemeral=row['is_ephemeral'])
print('written', flush=True)
sys.stdin.read()";
    let mut python = Command::new(dlock_fixtures::python());
    python.args(["-c", SCRIPT, &port.to_string()]).arg(path(&format!("{name}.jsonl")));
    let mut session = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(session.stdout.take().unwrap()).lines().next();
    assert_eq!(line.unwrap().unwrap(), "written");
    session
}

fn into_nats(port: u16, rows: &[Value]) {
    let mut stream = connect(port);
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map(Result::unwrap);
    write!(stream, "CONNECT {{\"verbose\":false}}\r\nSUB replies 1\r\n").unwrap();
    for row in rows {
        let body = text(&row["body"]);
        write!(stream, "PUB {} replies {}\r\n{body}\r\n", text(&row["subject"]), body.len()).unwrap();
        let reply = lines.find(|line| line.starts_with('{')).unwrap();
        assert!(!reply.contains("\"error\""), "{row}: {reply}");
    }
}

/// Each BSON document is one command.
fn into_mongo(port: u16, mut documents: &[u8]) {
    const OP_MSG: u32 = 2013;
    let length_of = |bytes: &[u8]| u32::from_le_bytes(bytes[..4].try_into().unwrap());
    let mut stream = connect(port);
    while !documents.is_empty() {
        let length = length_of(documents);
        let command = documents.split_off(..length as usize).unwrap();
        // The message's length, its id, the id that it answers, the operation and the flags. Then one section.
        let header = [21 + length, 1, 0, OP_MSG, 0].map(u32::to_le_bytes).concat();
        stream.write_all(&[&header[..], &[0], command].concat()).unwrap();
        let mut reply = vec![0; 4];
        stream.read_exact(&mut reply).unwrap();
        reply.resize(length_of(&reply) as usize, 0);
        stream.read_exact(&mut reply[4..]).unwrap();
        let is_ok = [&b"\x01ok\0"[..], &1_f64.to_le_bytes()].concat();
        assert!(reply.windows(is_ok.len()).any(|bytes| bytes == is_ok), "{}", String::from_utf8_lossy(&reply));
    }
}

/// The headers that the test server of a store accepts.
fn login_of(store: &str) -> &'static str {
    match store {
        "cosmos" => "Authorization: type=aad&ver=1.0&sig=token\r\nx-ms-version: 2020-07-15\r\n",
        "firestore" => "Authorization: Bearer owner\r\n",
        "dynamo" => {
            "Authorization: AWS4-HMAC-SHA256 Credential=test/20270101/us-east-1/dynamodb/aws4_request, \
             SignedHeaders=host, Signature=0\r\nx-amz-date: 20270101T000000Z\r\n"
        }
        _ => "",
    }
}

fn send_http(port: u16, login: &str, row: &Value) {
    let body = text(&row["body"]);
    let mut head = format!("{} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{login}", text(&row["request"]));
    for (name, value) in row["headers"].as_object().into_iter().flatten() {
        head += &format!("{name}: {}\r\n", text(value));
    }
    let mut stream = connect(port);
    write!(stream, "{head}Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let reply = std::io::read_to_string(stream).unwrap();
    assert!(reply.starts_with("HTTP/1.1 20"), "{row}: {reply}");
}
