use super::*;
use crate::{
    objects::{ConfigSpec, RemoveConfig, command::Op},
    testing::{annotations, bootstrapped, create_config, run, with_running_service},
};

fn update(name: &str, data: &[u8], version: u64) -> Op {
    Op::UpdateConfig(UpdateConfigObject {
        digest_key: Vec::new(),
        config_id: "c1".into(),
        expected_version: version,
        spec: Some(ConfigSpec {
            annotations: annotations(name),
            data: data.into(),
            ..ConfigSpec::default()
        }),
    })
}

#[test]
fn invalid_configs_are_refused() {
    let mut state = bootstrapped();
    run(&mut state, create_config("c1", "App", b"x")).unwrap();
    let cases: [(&str, &str, &[u8], &str); 4] = [
        ("c2", "a.", b"x", "invalid name, only 64"),
        ("c2", "a", b"", "config data must be larger than 0"),
        ("", "a", b"x", "malformed command: config id is missing"),
        ("c2", "aPP", b"x", "config aPP already exists"),
    ];
    for (id, name, data, text) in cases {
        let refusal = run(&mut state, create_config(id, name, data)).unwrap_err();
        assert!(refusal.to_string().starts_with(text), "{refusal}");
    }
    let too_large = vec![0; 1_024_000];
    assert!(run(&mut state, create_config("c2", "a", &too_large)).is_err());
    run(&mut state, create_config("c2", "a", &too_large[1..])).unwrap();
}

#[test]
fn only_labels_change_and_the_data_stays() {
    let mut state = bootstrapped();
    run(&mut state, create_config("c1", "app", b"data")).unwrap();
    for (name, data) in [("App", &b"data"[..]), ("app", b"dat"), ("", b"")] {
        let refusal = run(&mut state, update(name, data, 2)).unwrap_err();
        assert_eq!(refusal, Refusal::OnlyLabels);
    }
    assert_eq!(
        run(&mut state, update("app", b"data", 1)).unwrap_err(),
        Refusal::Stale
    );
    run(&mut state, update("app", b"", 2)).unwrap();
    let kept = state.config("c1").unwrap().spec.as_ref().unwrap();
    assert_eq!(kept.data, b"data");
}

#[test]
fn a_config_in_use_is_kept() {
    let mut state = with_running_service();
    let remove = Op::RemoveConfig(RemoveConfig {
        config_id: "c1".into(),
    });
    assert_eq!(
        run(&mut state, remove).unwrap_err().to_string(),
        "config 'app' is in use by the following service: web"
    );
    run(&mut state, create_config("c2", "free", b"x")).unwrap();
    let remove = Op::RemoveConfig(RemoveConfig {
        config_id: "c2".into(),
    });
    run(&mut state, remove).unwrap();
    assert!(state.config("c2").is_none());
}
