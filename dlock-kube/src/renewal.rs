//! [`Renewal`]: replaces credentials in the background, before they expire.

use crate::kubeconfig::Reload;
use crate::login::Login;
use crate::plugin::Plugin;
use dlock_core::__private::OnceAMinute;
use dlock_core::backend::locked;
use dlock_core::{Clock, Error, ErrorKind, Moment, Result};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Where new credentials come from.
pub(crate) enum Issuer {
    Plugin(Plugin),
    Kubeconfig(Reload),
}

/// Only a request starts a run, because a plugin may open a browser, which an idle program must not do.
pub(crate) struct Renewal {
    issuer: Arc<Issuer>,
    state: watch::Sender<State>,
    /// The issuer's run. It goes on if no request waits for it, and ends when the client is dropped.
    run: Mutex<JoinSet<()>>,
}

#[derive(Default)]
struct State {
    current: Option<Arc<Login>>,
    /// From this time on, a request starts a run. `None` if the credentials don't expire.
    renew_at: Option<Moment>,
    is_running: bool,
    /// The result of the last run.
    outcome: Option<Result<Arc<Login>>>,
    warning: OnceAMinute,
}

/// The renewal begins this long before the credentials expire, or after half of their lifetime if that is later.
const EARLY: Duration = Duration::from_secs(300);
/// The shortest pause between two runs, while there are credentials. Many plugins repeat a cached token until it has
/// nearly expired.
const PAUSE: Duration = Duration::from_secs(1);
/// The longest pause after a failed run.
const RETRY: Duration = Duration::from_secs(10);
/// How long requests go on with expired credentials, instead of waiting for new ones. API servers allow for clocks that
/// differ.
const GRACE: Duration = Duration::from_secs(10);
/// The time limit for a run.
const LIMIT: Duration = Duration::from_secs(30);
/// The time limit for a run that may ask the user to log in.
const INTERACTIVE_LIMIT: Duration = Duration::from_secs(300);

impl Issuer {
    async fn issue(&self, clock: &Clock, is_interactive: bool) -> Result<Login> {
        let issued = async {
            match self {
                Self::Plugin(plugin) => plugin.run(clock, is_interactive).await,
                Self::Kubeconfig(reload) => reload.run(clock).await,
            }
        };
        let limit = if is_interactive { INTERACTIVE_LIMIT } else { LIMIT };
        clock.timeout_at(clock.now() + limit, issued).await.unwrap_or_else(|| Err(self.too_slow()))
    }

    fn too_slow(&self) -> Error {
        let message = match self {
            Self::Plugin(plugin) => {
                format!("the credential plugin `{}` in the kubeconfig took too long", plugin.name())
            }
            Self::Kubeconfig(_) => "getting new credentials from the kubeconfig took too long".to_owned(),
        };
        Error::new(ErrorKind::Unavailable, message)
    }
}

impl State {
    fn finish(&mut self, issued: Result<Login>, now: Moment) {
        let issued = issued.map(Arc::new);
        if let Ok(login) = &issued {
            self.current = Some(login.clone());
        }
        let left = self.current.as_ref().and_then(|login| login.expires).map(|expires| expires.since(now));
        let pause = |left: Duration| match issued {
            Ok(_) => left.saturating_sub(EARLY).max(left / 2),
            Err(_) => RETRY.min(left / 8),
        };
        self.renew_at = left.map(|left| now + pause(left).max(PAUSE));
        (self.is_running, self.outcome) = (false, Some(issued));
    }
}

impl Renewal {
    pub(crate) fn new(issuer: Issuer, first: Option<Login>, clock: &Clock) -> Self {
        let mut state = State::default();
        if let Some(first) = first {
            state.finish(Ok(first), clock.now());
        }
        Self { issuer: Arc::new(issuer), state: watch::Sender::new(state), run: Mutex::default() }
    }

    /// Gets the first credentials. Only this run may read the terminal, which later belongs to the program. If a plugin
    /// fails without a terminal, it runs once more after a pause, because the service behind it may not be up yet.
    pub(crate) async fn log_in(&self, clock: &Clock, retry_until: Moment) -> Result<()> {
        if self.state.borrow().current.is_some() {
            return Ok(());
        }
        let is_interactive = matches!(&*self.issuer, Issuer::Plugin(plugin) if plugin.may_ask_user());
        let mut issued = self.issuer.issue(clock, is_interactive).await;
        if !is_interactive && issued.as_ref().is_err_and(crate::program::has_failed) {
            clock.sleep((retry_until.since(clock.now()) / 2).min(2 * PAUSE)).await;
            issued = self.issuer.issue(clock, false).await;
        }
        let login = issued?;
        self.state.send_modify(|state| state.finish(Ok(login), clock.now()));
        Ok(())
    }

    /// Returns the current credentials at once, if there are any. Otherwise, waits for new ones until `answer_by`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the run goes on, and a later call gets its credentials.
    pub(crate) async fn get(&self, clock: &Clock, answer_by: Moment) -> Result<Arc<Login>> {
        let now = clock.now();
        let mut current = None;
        let must_run = self.state.send_if_modified(|state| {
            state.current.take_if(|login| login.expires.is_some_and(|expires| now.since(expires) >= GRACE));
            current.clone_from(&state.current);
            let is_due = current.is_none() || state.renew_at.is_some_and(|renew_at| now >= renew_at);
            is_due && !std::mem::replace(&mut state.is_running, true)
        });
        if must_run {
            self.start(clock.clone());
        }
        if let Some(current) = current {
            return Ok(current);
        }
        let mut states = self.state.subscribe();
        let outcome = async { states.wait_for(|state| !state.is_running).await.ok()?.outcome.clone() };
        clock.timeout_at(answer_by, outcome).await.flatten().unwrap_or_else(|| Err(self.issuer.too_slow()))
    }

    pub(crate) fn remove(&self, rejected: &Arc<Login>) {
        self.state.send_modify(|state| drop(state.current.take_if(|login| Arc::ptr_eq(login, rejected))));
    }

    fn start(&self, clock: Clock) {
        let issuer = self.issuer.clone();
        let state = self.state.clone();
        let mut run = locked(&self.run);
        while run.try_join_next().is_some() {}
        run.spawn(async move {
            let issued = issuer.issue(&clock, false).await;
            if let Err(error) = &issued
                && state.borrow().warning.pass(clock.now())
            {
                tracing::warn!(error = %error.chain(), "could not renew the credentials for Kubernetes");
            }
            state.send_modify(|state| state.finish(issued, clock.now()));
        });
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::credentials::Credentials;
    use serde_json::{Value, json};
    use std::path::Path;

    /// A plugin that prints the tokens `secret1`, `secret2` and so on. Each run prints one token and adds a line to
    /// `log`. The first run prints its token at once, and each later run takes a second.
    pub(crate) fn plugin(log: &Path) -> Credentials {
        let script = r#"
            echo >> "$0"
            n=$(($(wc -l < "$0")))
            [ $n = 1 ] || sleep 1
            [ ! -e "$0.broken" ] || exit 1
            echo "{\"status\": {\"token\": \"secret$n\"}}"
        "#;
        let exec = json!({ "command": "sh", "args": ["-c", script, log] });
        Credentials::Renewed(Renewal::new(Issuer::Plugin(Plugin::new(exec, Value::Null)), None, &Clock::system()))
    }

    async fn header(credentials: &Credentials, clock: &Clock) -> Result<String> {
        let login = credentials.get(clock, clock.now() + Duration::from_secs(5)).await?;
        Ok(login.header.as_ref().unwrap().to_str().unwrap().to_owned())
    }

    async fn run_has_ended(credentials: &Credentials) {
        let Credentials::Renewed(renewal) = credentials else { panic!("{credentials:?}") };
        renewal.state.subscribe().wait_for(|state| !state.is_running).await.unwrap();
    }

    #[tokio::test]
    async fn old_token_is_used_while_a_slow_plugin_runs() {
        let folder = tempfile::tempdir().unwrap();
        let clock = Clock::manual();
        let credentials = plugin(&folder.path().join("log"));
        assert_eq!(header(&credentials, &clock).await.unwrap(), "Bearer secret1");
        clock.advance(Duration::from_secs(400));
        assert_eq!(header(&credentials, &clock).await.unwrap(), "Bearer secret1");
        // That request started the plugin, and a later request gets its output.
        run_has_ended(&credentials).await;
        assert_eq!(header(&credentials, &clock).await.unwrap(), "Bearer secret2");
    }

    #[tokio::test]
    async fn old_token_is_used_while_the_plugin_fails_until_it_has_expired() {
        let folder = tempfile::tempdir().unwrap();
        let clock = Clock::manual();
        let credentials = plugin(&folder.path().join("log"));
        header(&credentials, &clock).await.unwrap();
        std::fs::write(folder.path().join("log.broken"), "").unwrap();
        for seconds in [400, 1] {
            clock.advance(Duration::from_secs(seconds));
            assert_eq!(header(&credentials, &clock).await.unwrap(), "Bearer secret1");
            run_has_ended(&credentials).await;
        }
        assert_eq!(
            std::fs::read_to_string(folder.path().join("log")).unwrap(),
            "\n\n",
            "a failed run is followed by a pause"
        );
        clock.advance(Duration::from_secs(300));
        assert_eq!(header(&credentials, &clock).await.unwrap_err().kind(), ErrorKind::Unauthorized);
    }

    #[tokio::test]
    async fn token_of_a_plugin_that_is_slower_than_the_request_is_kept_for_the_next_request() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        // If the log is not empty, the plugin takes a second to print a token.
        std::fs::write(&log, "\n").unwrap();
        let clock = Clock::manual();
        let credentials = plugin(&log);
        let (late, ()) =
            futures_util::join!(header(&credentials, &clock), async { clock.advance(Duration::from_secs(5)) });
        assert_eq!(late.unwrap_err().kind(), ErrorKind::Unavailable);
        run_has_ended(&credentials).await;
        clock.advance(Duration::from_secs(60));
        assert_eq!(header(&credentials, &clock).await.unwrap(), "Bearer secret2");
    }
}
