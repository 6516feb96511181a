//! [`Message`]: a request to DynamoDB, or its reply.

use dlock_bench::Result;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

pub(crate) struct Message {
    pub(super) head: String,
    pub(super) body: Value,
    bytes: Vec<u8>,
}

impl Message {
    pub(crate) async fn read(from: &mut BufReader<TcpStream>) -> Result<Self> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if from.read_line(&mut head).await? == 0 {
                return Err("the connection was closed".into());
            }
        }
        let length = header(&head, "content-length").ok_or("the message has no length")?.parse()?;
        let mut body = vec![0; length];
        from.read_exact(&mut body).await?;
        Ok(Self { bytes: [head.as_bytes(), &body].concat(), head, body: serde_json::from_slice(&body)? })
    }

    pub(crate) async fn write(&self, to: &mut BufReader<TcpStream>) -> Result<()> {
        Ok(to.write_all(&self.bytes).await?)
    }

    pub(crate) async fn forward(from: &mut BufReader<TcpStream>, to: &mut BufReader<TcpStream>) -> Result<Self> {
        let message = Self::read(from).await?;
        message.write(to).await?;
        Ok(message)
    }

    /// The operation of a request, such as `PutItem`.
    pub(crate) fn operation(&self) -> &str {
        header(&self.head, "x-amz-target").and_then(|target| target.rsplit('.').next()).unwrap_or_default()
    }
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    headers.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
}
