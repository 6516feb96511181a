//! [`Issuer`]: a mock of the clouds' identity services, and [`Login`]: the environments that lead to it.

use crate::client::Client;
use crate::store::{Cloud, Store};
use dlock_fixtures::{HttpAction, HttpProxy, HttpRequest};
use serde_json::json;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

pub(crate) struct Issuer {
    pub(crate) server: HttpProxy,
    /// When each token expires. The token at index 2 is `TOKEN2X`.
    expiries: Arc<Mutex<Vec<SystemTime>>>,
}

#[derive(Clone)]
pub(crate) struct Behaviour {
    pub(crate) lifetime: Duration,
    /// How long each token after the first takes.
    pub(crate) delay: Duration,
    /// The statuses of the first replies.
    pub(crate) failures: VecDeque<u16>,
}

impl Default for Behaviour {
    fn default() -> Self {
        Self { lifetime: Duration::from_secs(3_600), delay: Duration::ZERO, failures: VecDeque::new() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Login {
    Container,
    WebIdentity,
    Instance,
    Metadata,
    Federation,
    Impersonation,
    Gcloud,
    AppService,
    VirtualMachine,
    Workload,
    ClientSecret,
}

impl Login {
    pub(crate) fn all_of(cloud: Cloud) -> &'static [Self] {
        match cloud {
            Cloud::Dynamo | Cloud::S3 => &[Self::Container, Self::WebIdentity, Self::Instance],
            Cloud::Gcs | Cloud::Firestore => &[Self::Metadata, Self::Federation, Self::Impersonation, Self::Gcloud],
            Cloud::Blob | Cloud::Cosmos => {
                &[Self::AppService, Self::VirtualMachine, Self::Workload, Self::ClientSecret]
            }
        }
    }

    /// Returns a client whose identity service is at the URL `service`.
    pub(crate) fn client(self, url: &str, service: &str) -> Client {
        let mut client = Client::new(url);
        let assertion = client.file("assertion", "signed-by-the-cluster");
        let user = json!({
            "type": "authorized_user", "client_id": "a", "client_secret": "b", "refresh_token": "c",
            "quota_project_id": "billing",
            "token_uri": format!("{service}/token"),
        });
        let federation = json!({
            "type": "external_account",
            "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p/providers/q",
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt", "token_url": format!("{service}/token"),
            "credential_source": { "file": assertion },
        });
        let impersonation = json!({
            "type": "impersonated_service_account", "source_credentials": user,
            "service_account_impersonation_url":
                format!("{service}/v1/projects/-/serviceAccounts/jobs@shop:generateAccessToken"),
        });
        let application = [("AZURE_AUTHORITY_HOST", service), ("AZURE_TENANT_ID", "shop"), ("AZURE_CLIENT_ID", "jobs")];
        let file = client.file("google.json", if self == Self::Federation { federation } else { impersonation });
        let variables = match self {
            Self::Container => vec![("AWS_CONTAINER_CREDENTIALS_FULL_URI", service)],
            Self::WebIdentity => vec![
                ("AWS_ENDPOINT_URL_STS", service),
                ("AWS_WEB_IDENTITY_TOKEN_FILE", &*assertion),
                ("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/jobs"),
            ],
            Self::Instance => {
                vec![("AWS_EC2_METADATA_SERVICE_ENDPOINT", service), ("AWS_EC2_METADATA_DISABLED", "false")]
            }
            // Many deployments have a variable of this name for their own use.
            Self::Metadata => {
                vec![("GCE_METADATA_HOST", service.trim_start_matches("http://")), ("SERVICE_ACCOUNT", "deploy@shop")]
            }
            Self::Federation | Self::Impersonation => vec![("GOOGLE_APPLICATION_CREDENTIALS", &*file)],
            Self::Gcloud => {
                client.file(".config/gcloud/application_default_credentials.json", user);
                Vec::new()
            }
            Self::AppService => vec![("IDENTITY_ENDPOINT", service), ("IDENTITY_HEADER", "secret")],
            Self::VirtualMachine => vec![("AZURE_POD_IDENTITY_AUTHORITY_HOST", service)],
            Self::Workload => [&application[..], &[("AZURE_FEDERATED_TOKEN_FILE", &*assertion)]].concat(),
            Self::ClientSecret => [&application[..], &[("AZURE_CLIENT_SECRET", "secret")]].concat(),
        };
        for (name, value) in variables {
            client.env(name, value);
        }
        client
    }
}

impl Issuer {
    /// From now on, `store` accepts only this issuer's tokens, until they expire.
    pub(crate) fn start(store: &Store, mut behaviour: Behaviour) -> Self {
        let issuer = Self { server: HttpProxy::start(0), expiries: Arc::default() };
        let expiries = issuer.expiries.clone();
        issuer.server.act(move |request| {
            if let Some(status) = behaviour.failures.pop_front() {
                return HttpAction::dated_reply(status, "application/json", "{}".to_owned());
            }
            // The EC2 metadata service first gives a session token and the name of the role.
            if request.first_line().contains("/api/token") || request.first_line().contains("security-credentials/ ") {
                return HttpAction::Reply(
                    200,
                    "x-aws-ec2-metadata-token-ttl-seconds: 21600\r\n".to_owned(),
                    "role".to_owned(),
                );
            }
            let number = expiries.lock().unwrap().len();
            std::thread::sleep(if number == 0 { Duration::ZERO } else { behaviour.delay });
            let expiry = SystemTime::now() + behaviour.lifetime;
            expiries.lock().unwrap().push(expiry);
            HttpAction::dated_reply(
                200,
                "application/json",
                answer(request, &format!("TOKEN{number}X"), behaviour.lifetime, expiry),
            )
        });
        let expiries = issuer.expiries.clone();
        store.require(move |header| {
            let number = header.split_once("TOKEN").and_then(|(_, rest)| rest.split_once('X')?.0.parse::<usize>().ok());
            number.is_some_and(|number| {
                expiries.lock().unwrap().get(number).is_some_and(|expiry| SystemTime::now() < *expiry)
            })
        });
        issuer
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.server.address())
    }

    pub(crate) fn issued(&self) -> usize {
        self.expiries.lock().unwrap().len()
    }
}

fn answer(request: &HttpRequest, token: &str, lifetime: Duration, expiry: SystemTime) -> String {
    let time = humantime::format_rfc3339_seconds(expiry).to_string();
    let text = request.text();
    if text.contains("AssumeRoleWithWebIdentity") {
        return format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>{token}</\
             AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>{time}</\
             Expiration></Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
        );
    }
    let body = if text.contains(":generateAccessToken") {
        json!({ "accessToken": token, "expireTime": time })
    } else if request.header("metadata").is_some() {
        let expires_on = expiry.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs().to_string();
        let expires_in = lifetime.as_secs().to_string();
        json!({
            "access_token": token, "expires_on": expires_on, "expires_in": expires_in, "resource": "r",
            "token_type": "Bearer",
        })
    } else if request.first_line().contains("/token") {
        let kind = "urn:ietf:params:oauth:token-type:access_token";
        json!({
            "access_token": token, "expires_in": lifetime.as_secs(), "token_type": "Bearer", "issued_token_type": kind,
        })
    } else {
        json!({ "Code": "Success", "AccessKeyId": token, "SecretAccessKey": "s", "Token": "t", "Expiration": time })
    };
    body.to_string()
}
