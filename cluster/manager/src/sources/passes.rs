//! Gets a consistent set of fields from a source that returns one field at a time.

use tokio::time::{Duration, Instant};
use waxseal_sources::FetchError;

use super::stores::{Value, Values, interrupted};

/// A change during a pass can make that pass differ from both the previous pass and the next. Five
/// passes distinguish a few changes from a value that is new on every read.
const MAX_PASSES: usize = 5;

/// After this long, three passes have to be enough, so that `secret refresh` can finish in time.
const SLOW_SOURCE: Duration = Duration::from_secs(25);

/// Reads all fields until two consecutive passes agree. `is_unchanged` compares a field with the
/// last refresh, which counts as the pass before the first one.
///
/// Fields that differ in every pass are generated on demand, so only the others have to agree.
/// `read` gets each field's previous error, so that it doesn't wait for a broken field again.
pub(super) async fn read_until_stable<F: Future<Output = Result<Vec<Value>, FetchError>>>(
    mut read: impl FnMut(Vec<Option<FetchError>>) -> F,
    is_unchanged: impl Fn(usize, &[u8]) -> bool,
) -> Result<Values, FetchError> {
    let started = Instant::now();
    let mut last = read(Vec::new()).await?;
    let mut fields = last.iter().enumerate();
    if last.len() < 2
        || fields.all(|(index, it)| data(it).is_none_or(|data| is_unchanged(index, data)))
    {
        return Ok(Values::new(last, None));
    }
    let mut always_differs = vec![true; last.len()];
    let mut differs = Vec::new();
    for passes in 1..MAX_PASSES {
        if passes >= 3 && started.elapsed() > SLOW_SOURCE {
            break;
        }
        let next = read(last.iter().map(|it| it.as_ref().err().cloned()).collect()).await?;
        differs = last
            .iter()
            .zip(&next)
            .map(|(old, new)| data(old) != data(new))
            .collect();
        if !differs.contains(&true) {
            return Ok(Values::new(next, None));
        }
        always_differs
            .iter_mut()
            .zip(&differs)
            .for_each(|(always, now)| *always &= now);
        last = next;
    }
    if differs == always_differs {
        Ok(Values {
            may_be_mismatched: differs.iter().filter(|differs| **differs).count() > 1,
            ..Values::new(last, None)
        })
    } else {
        Err(interrupted("the fields kept changing while they were read"))
    }
}

fn data(value: &Value) -> Option<&[u8]> {
    value.as_ref().ok().map(|value| value.data.as_slice())
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use zeroize::Zeroizing;

    use super::*;

    /// Reads three fields. `store` maps the number of a read and a field to a value.
    async fn read(store: impl Fn(u8, u8) -> u8) -> (Option<Vec<u8>>, u8) {
        let mut reads = 0;
        let pass = |_| {
            let fields = (0..3).map(|field| {
                reads += 1;
                Ok(Zeroizing::new(vec![store(reads, field)]).into())
            });
            ready(Ok(fields.collect()))
        };
        let values = read_until_stable(pass, |_, data| data == [0]).await.ok();
        (
            values.map(|all| {
                all.values
                    .iter()
                    .map(|value| data(value).unwrap()[0])
                    .collect()
            }),
            reads,
        )
    }

    #[tokio::test]
    async fn changes_during_the_reads_never_mix_fields() {
        for first in 0..16 {
            for second in first..16 {
                for has_fresh_field in [false, true] {
                    let (values, _) = read(|read, field| match field {
                        2 if has_fresh_field => read,
                        _ => u8::from(read > first) + u8::from(read > second),
                    })
                    .await;
                    assert!(values.is_some() || has_fresh_field, "{first} {second}");
                    assert!(
                        values.is_none_or(|data| data[0] == data[1]),
                        "{first} {second}"
                    );
                }
            }
        }
    }

    #[tokio::test]
    async fn several_fresh_fields_are_reported() {
        for fresh in 0..=3 {
            let mut passes = 0;
            let pass = |_| {
                passes += 1;
                let fields = (0..3).map(|field| if field < fresh { passes } else { 0 });
                ready(Ok(fields
                    .map(|byte| Ok(Zeroizing::new(vec![byte]).into()))
                    .collect()))
            };
            let read = read_until_stable(pass, |_, _| false).await.unwrap();
            assert_eq!(read.may_be_mismatched, fresh > 1);
        }
    }

    #[tokio::test]
    async fn unchanged_fields_are_read_once_and_fresh_ones_are_accepted() {
        assert_eq!(read(|_, _| 0).await, (Some(vec![0, 0, 0]), 3));
        assert_eq!(read(|read, _| read).await, (Some(vec![13, 14, 15]), 15));
    }
}
