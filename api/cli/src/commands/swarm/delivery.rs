//! Makes sure that a command that changes the unlock key prints it, even if a step fails.
//!
//! A command's result has `"unlock_key": null` from when the key may change until it is printed.

use std::time::Duration;

use serde_json::Value;
use tokio::time::timeout;
use waxseal_api_types::{Concealed, docker::UnlockKeyResponse, unlock::DeliveredKey};
use waxseal_client::Client;

use crate::{
    failure::{Exit, Failure},
    output::{self, Format},
    wait::Wait,
};

const FIELD: &str = "unlock_key";
/// How long to retry reading a new key. The managers renew their TLS keys when it changes, which
/// can trigger an election.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// How long recording a delivery may delay the command.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs steps that may change the unlock key. With JSON output, this prints whatever they added to
/// the result, even after a failure.
pub(crate) async fn report(
    client: &Client,
    format: Format,
    steps: impl AsyncFnOnce(&mut Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut result = Value::Null;
    let outcome = format.aside(steps(&mut result)).await;
    let mut printed = Ok(());
    if result.get(FIELD).is_some_and(Value::is_null) {
        printed = format.aside(print_after_failure(client, &mut result)).await;
    }
    if format == Format::Json && result.as_object().is_some_and(|object| !object.is_empty()) {
        let written = output::json(&result);
        printed = printed.and(match (result[FIELD].as_str(), written) {
            (Some(_), Err(failure)) => Err(undelivered("changed", failure)),
            (Some(key), Ok(())) => {
                record_delivery(client, key).await;
                Ok(())
            }
            (None, written) => written,
        });
    }
    match outcome {
        Err(failure) if failure.exit == Exit::Stopped => printed.and(Err(failure)),
        outcome => outcome.and(printed),
    }
}

/// Takes the outcome of a request that changes the key. Unless the request was clearly rejected,
/// [`report`] then prints the key if the command doesn't.
pub(crate) fn after_change<T>(
    result: &mut Value,
    outcome: Result<T, Failure>,
) -> Result<T, Failure> {
    if outcome.as_ref().err().is_none_or(|it| it.is_transient) {
        result[FIELD] = Value::Null;
    }
    outcome
}

/// Reads a key that was just generated, and delivers it with `print`.
pub(super) async fn deliver_new_key(
    client: &Client,
    result: &mut Value,
    print: impl FnOnce(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    result[FIELD] = Value::Null;
    let reading = Wait::new("the unlock key", Some(READ_TIMEOUT)).until(async |_| {
        let key = read_unlock_key(client).await.map_err(|failure| Failure {
            // A manager that restarted needs this same key.
            is_transient: failure.is_transient && failure.exit != Exit::Locked,
            ..failure
        });
        key.map(Some)
    });
    deliver(client, result, &reading.await?.unlock_key.0, print).await
}

/// Prints a key as a step of [`report`], and adds it to the command's result.
pub(crate) async fn deliver(
    client: &Client,
    result: &mut Value,
    key: &str,
    print: impl FnOnce(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    print(key)?;
    result[FIELD] = key.into();
    // With JSON output, the key is only printed when the command ends.
    if !output::is_reserved() {
        record_delivery(client, key).await;
    }
    Ok(())
}

/// Returns the cluster's unlock key, which is empty while autolock is off. After printing it, call
/// [`record_delivery`].
pub(super) async fn read_unlock_key(client: &Client) -> Result<UnlockKeyResponse, Failure> {
    let query = "allowOutdated=1&keepUndelivered=1";
    let response = client.unlock_key().query(query).await?;
    if response.may_be_outdated {
        output::note(
            "warning: this manager has no quorum, so this key is outdated if the other managers \
             changed it in the meantime; keep any other key that you have",
        );
    }
    Ok(response)
}

/// Clears the finding that nobody has this key. If the request fails, the finding remains. Docker
/// has neither the route nor the finding.
pub(super) async fn record_delivery(client: &Client, key: &str) {
    let unlock_key = Concealed(key.to_owned().into());
    let body = DeliveredKey { unlock_key };
    let _ = timeout(RECORD_TIMEOUT, client.record_key_delivery(&body)).await;
}

async fn print_after_failure(client: &Client, result: &mut Value) -> Result<(), Failure> {
    if let Some(fields) = result.as_object_mut() {
        fields.remove(FIELD);
    }
    let read = read_unlock_key(client).await;
    let key = (read.map_err(|failure| undelivered("may have changed", failure))?).unlock_key;
    if !key.is_empty() {
        let printed = deliver(client, result, &key.0, |key| output::secret_line(key)).await;
        printed.map_err(|failure| undelivered("changed", failure))?;
        output::note(
            "the command failed, but the unlock key may have changed; store the key above",
        );
    }
    Ok(())
}

/// Warns that the key wasn't printed. That is an error even if the cause is a closed pipe.
fn undelivered(change: &str, failure: Failure) -> Failure {
    output::note(format!(
        "warning: the unlock key {change}, but it wasn't printed; before you restart a manager, run \
         `waxseal swarm unlock-key` on an unlocked manager"
    ));
    Failure {
        exit: Exit::Refused,
        ..failure
    }
}
