//! Makes sure that a command that changes the unlock key prints it, even if a step fails.
//!
//! A command's result has `"unlock_key": null` from when the key may change until it is printed.

use std::time::Duration;

use serde_json::Value;
use waxseal_client::Client;
use zeroize::Zeroizing;

use crate::{
    failure::{Exit, Failure},
    output::{self, Format},
    wait::Wait,
};

const FIELD: &str = "unlock_key";
/// How long to retry reading a new key. The managers renew their TLS keys when it changes, which
/// can trigger an election.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs steps that may change the unlock key. With JSON output, this prints whatever they added to
/// the result, even after a failure.
pub(crate) async fn report(
    client: &Client,
    format: Format,
    steps: impl AsyncFnOnce(&mut Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut result = Value::Null;
    let outcome = format.aside(steps(&mut result)).await;
    if result.get(FIELD).is_some_and(Value::is_null) {
        format.aside(print_after_failure(client, &mut result)).await;
    }
    if result.as_object().is_none_or(|it| it.is_empty()) {
        return outcome;
    }
    outcome.and(format.print(&result, || Ok(())))
}

/// Takes the outcome of a request that changes the key. Unless the request was clearly rejected,
/// [`report`] then prints the key if the command doesn't.
pub(super) fn after_change<T>(
    result: &mut Value,
    outcome: Result<T, Failure>,
) -> Result<T, Failure> {
    if outcome.as_ref().err().is_none_or(|it| it.is_transient) {
        result[FIELD] = Value::Null;
    }
    outcome
}

/// Reads a key that was just generated, and adds it to a command's result.
pub(super) async fn read_new_key(
    client: &Client,
    result: &mut Value,
) -> Result<Zeroizing<String>, Failure> {
    let reading = Wait::new("the unlock key", Some(READ_TIMEOUT)).until(async |_| {
        let key = read_unlock_key(client).await.map_err(|failure| Failure {
            // A manager that restarted needs this same key.
            is_transient: failure.is_transient && failure.exit != Exit::Locked,
            ..failure
        });
        key.map(Some)
    });
    let key = reading.await?;
    result[FIELD] = key.as_str().into();
    Ok(key)
}

/// Returns the cluster's unlock key, which is empty while autolock is off.
pub(crate) async fn read_unlock_key(client: &Client) -> Result<Zeroizing<String>, Failure> {
    let response = client.unlock_key().await?;
    if response.may_be_outdated {
        output::note(
            "warning: this manager has no quorum, so this key is outdated if the other managers \
             changed it in the meantime; keep any other key that you have",
        );
    }
    Ok(response.unlock_key.0)
}

async fn print_after_failure(client: &Client, result: &mut Value) {
    if let Some(fields) = result.as_object_mut() {
        fields.remove(FIELD);
    }
    match read_unlock_key(client).await {
        Ok(key) if key.is_empty() => {}
        Ok(key) => {
            output::note(
                "the command failed, but the unlock key may have changed; store this key:",
            );
            result[FIELD] = key.as_str().into();
            // The command reports its first failure.
            let _ = output::secret_line(&*key);
        }
        Err(_) => output::note(
            "warning: the unlock key may have changed; before you restart a manager, run `waxseal \
             swarm unlock-key` on an unlocked manager",
        ),
    }
}
