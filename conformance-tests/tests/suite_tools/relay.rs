//! Tests the proxy as the fixtures and the chaos tests use it.
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{Disturbance, Relay, wait_until};
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(30);

/// Returns the client's and the server's end of a new connection.
fn connect(relay: &Relay, server: &TcpListener) -> [TcpStream; 2] {
    let ends = [TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port())).unwrap(), server.accept().unwrap().0];
    ends.iter().for_each(|end| end.set_read_timeout(Some(LIMIT)).unwrap());
    ends
}

fn send(mut from: &TcpStream, mut to: &TcpStream) -> std::io::Result<()> {
    from.write_all(b"x")?;
    to.read_exact(&mut [0])
}

fn expect_silence(mut end: &TcpStream) {
    end.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    assert_eq!(end.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    end.set_read_timeout(Some(LIMIT)).unwrap();
}

#[test]
fn each_disturbance_has_its_effect() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let relay = Relay::to(listener.local_addr().unwrap().port());
    let none = Disturbance::default();
    let [client, server] = connect(&relay, &listener);
    let delay = Duration::from_micros(5_500);
    relay.disturb(Disturbance { delay, ..none });
    let began = Instant::now();
    send(&client, &server).and_then(|()| send(&server, &client)).unwrap();
    assert!(began.elapsed() >= 2 * delay);
    assert_eq!(relay.exchanges(), 1);

    relay.disturb(Disturbance { loses_replies: true, ..none });
    send(&client, &server).unwrap();
    assert_eq!(send(&server, &client).unwrap_err().kind(), ErrorKind::ConnectionReset);

    let [client, server] = connect(&relay, &listener);
    relay.disturb(Disturbance { holds_requests: true, ..none });
    send(&server, &client).unwrap();
    drop(client);
    expect_silence(&server);
    relay.disturb(none);
    assert_eq!((&server).read(&mut [0]).unwrap(), 0);

    // Even the briefest cut ends a connection.
    let [client, _server] = connect(&relay, &listener);
    relay.disturb(Disturbance { disconnected: true, ..none });
    relay.disturb(none);
    assert!(!(&client).read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
    let before = relay.connections();
    wait_until("the relay accepts connections again", LIMIT, || {
        TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port())).is_ok() && relay.connections() > before
    });
}

#[test]
fn forgotten_connection_carries_neither_data_nor_its_end() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let relay = Relay::recording(listener.local_addr().unwrap().port());
    let [mut client, server] = connect(&relay, &listener);
    relay.forget_connections();
    client.write_all(b"lost").unwrap();
    drop(client);
    expect_silence(&server);
    let [client, server] = connect(&relay, &listener);
    send(&client, &server).unwrap();
    assert_eq!(relay.sent(), b"x");
}
