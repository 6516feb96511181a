//! [`Signals`] on systems other than Unix, where a command can only get Ctrl-C.

const SIGINT: i32 = 2;

pub(crate) struct Signals;

impl Signals {
    pub(crate) fn new() -> std::io::Result<Self> {
        Ok(Self)
    }

    pub(crate) async fn terminated(&mut self) -> i32 {
        if tokio::signal::ctrl_c().await.is_ok() { SIGINT } else { std::future::pending().await }
    }

    pub(crate) async fn unless_signalled<T>(&mut self, work: impl Future<Output = T>) -> Result<T, i32> {
        tokio::select! {
            output = Box::pin(work) => Ok(output),
            number = self.terminated() => Err(number),
        }
    }

    pub(crate) async fn finish<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        self.unless_signalled(work).await.ok()
    }

    pub(crate) fn die_if_interrupted(&self) {}
}
