//! Tests that a store's failure gets the fix for its cause.

use serde_json::json;
use waxseal_api_types::WarningCode as Code;
use waxseal_cluster::{
    access::Grant,
    objects::{RefreshReport, SourceCause, refresh_report::Outcome},
};

use super::World;
use crate::{
    health::{SourceSettings, source_fix},
    testing::Client,
};

#[tokio::test]
async fn each_cause_at_a_source_gets_the_fix_that_a_failed_command_shows() {
    let mut world = World::new().await;
    let client = Client::of(&world.cluster);
    let source = json!({"name": "corp", "exec": true});
    let added = client.post("/waxseal/v1/sources", &source).await;
    assert!(added.status.is_success(), "{}", added.text);
    let create = async |name: &str| {
        let secret = json!({"Name": name, "Driver": {"Name": "corp", "Options": {"ref": name}}});
        client.post("/secrets/create", &secret).await
    };
    // The last cause is from a newer leader.
    let causes = [
        SourceCause::ProgramFailed.into(),
        SourceCause::MissingProgram.into(),
        i32::MAX,
    ];
    for (name, cause) in ["a", "b", "c"].into_iter().zip(causes) {
        assert_eq!(create(name).await.status, 201);
        let id = world
            .cluster
            .look(|state| state.secret_named(name).unwrap().id.clone());
        let report = RefreshReport {
            outcome: Outcome::Failed.into(),
            cause,
            ..RefreshReport::default()
        };
        world.refreshes.insert(id, report);
    }
    let mut findings = world.findings(Grant::ADMIN);
    findings.retain(|finding| finding.code == Code::SecretRefreshFailing);
    assert_eq!(findings.len(), 3);
    let fix = |cause| source_fix(cause, SourceSettings::Stored("corp"));
    for report in world.refreshes.values() {
        let fix = fix(report.cause());
        assert!(findings.iter().any(|it| it.fix.starts_with(&fix)), "{fix}");
    }
    let failed = create("broken").await.text;
    assert!(
        failed.contains(&fix(SourceCause::ProgramFailed)),
        "{failed}"
    );
}
