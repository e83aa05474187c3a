//! Tests values that Docker Engine 29 and its client treat differently from earlier versions.

use serde_json::{Value, json};

use super::client::{Client, error};
use crate::{
    cluster::NodeControl,
    testing::{FakeCluster, plain_init},
};

fn overlay(name: &str, mut fields: Value) -> Value {
    fields["Name"] = json!(name);
    fields["Driver"] = json!("overlay");
    fields
}

fn with_config(name: &str, config: Value) -> Value {
    overlay(name, json!({"IPAM": {"Config": [config]}}))
}

#[tokio::test]
async fn ipv4_cannot_be_disabled_at_any_api_version() {
    let client = Client::of(&FakeCluster::manager().await);
    let option = json!({"com.docker.network.enable_ipv4": "0"});
    for version in ["1.41", "1.55"] {
        let path = format!("/v{version}/networks/create");
        for fields in [json!({"EnableIPv4": false}), json!({"Options": option})] {
            assert_eq!(
                client.post(&path, &overlay("a", fields)).await,
                error(400, "IPv4 cannot be disabled in a Swarm scoped network")
            );
        }
    }
    let body = overlay("a", json!({"EnableIPv4": true, "Options": option}));
    assert_eq!(client.post("/networks/create", &body).await.0, 201);
}

#[tokio::test]
async fn a_subnet_can_be_requested_by_its_size() {
    let sized = |name, size: u8| with_config(name, json!({"Subnet": format!("0.0.0.0/{size}")}));
    let client = Client::of(&FakeCluster::manager().await);
    let gateway = with_config("a", json!({"Subnet": "0.0.0.0/24", "Gateway": "0.0.0.1"}));
    for body in [sized("a", 7), sized("a", 31), gateway] {
        assert_eq!(
            client.post("/networks/create", &body).await.0,
            400,
            "{body}"
        );
    }
    for (name, size, subnet, gateway) in [
        ("a", 26, "10.0.1.0/26", "10.0.1.1"),
        ("b", 16, "10.1.0.0/16", "10.1.0.1"),
        ("c", 0, "10.2.0.0/24", "10.2.0.1"),
    ] {
        let (_, created) = client
            .post("/v1.41/networks/create", &sized(name, size))
            .await;
        assert_eq!(created["Warning"], "", "{created}");
        let (_, network) = client.get(&format!("/networks/{name}")).await;
        let expected = json!([{"Subnet": subnet, "Gateway": gateway}]);
        assert_eq!(network["IPAM"]["Config"], expected);
    }
}

#[tokio::test]
async fn sloppy_subnets_get_a_warning_and_are_returned_in_a_readable_form() {
    let cluster = FakeCluster::inactive();
    let mut init = plain_init();
    init.default_addr_pool = vec!["10.0.0.0/08".to_owned()];
    cluster.init(init).await.unwrap();
    let client = Client::of(&cluster);
    let pools = client.get("/swarm").await.1["DefaultAddrPool"].take();
    assert_eq!(pools, json!(["10.0.0.0/8"]));
    let config = json!({"Subnet": "10.9.0.5/24", "IPRange": "10.9.0.129/25"});
    let (_, created) = client
        .post("/networks/create", &with_config("a", config))
        .await;
    assert_eq!(
        created["Warning"],
        "subnet 10.9.0.5/24 is treated as 10.9.0.0/24; ip-range 10.9.0.129/25 is treated as \
         10.9.0.128/25"
    );
    let config = async |version: &str| {
        let (_, network) = client.get(&format!("/v{version}/networks/a")).await;
        ["Subnet", "IPRange"].map(|field| network["IPAM"]["Config"][0][field].clone())
    };
    assert_eq!(config("1.44").await, ["10.9.0.5/24", "10.9.0.129/25"]);
    assert_eq!(config("1.52").await, ["10.9.0.0/24", "10.9.0.128/25"]);
    // A swarm that was taken over from an old Docker Engine can have leading zeros.
    cluster.edit(|snapshot| {
        for network in &mut snapshot.networks {
            network.ipam.as_mut().unwrap().configs[0].range = "010.9.0.128/25".to_owned();
        }
    });
    assert_eq!(config("1.44").await[1], Value::Null);
}

#[tokio::test]
async fn a_malformed_name_server_is_hidden_and_survives_an_unrelated_update() {
    let cluster = FakeCluster::manager().await;
    let client = Client::of(&cluster);
    let servers = "/TaskTemplate/ContainerSpec/DNSConfig/Nameservers";
    let container =
        json!({"Image": "bb:1", "DNSConfig": {"Nameservers": ["pihole", "192.0.2.53"]}});
    let spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}});
    let (_, created) = client.post("/services/create", &spec).await;
    let warning = "is not an IP address";
    assert!(created.to_string().contains(warning), "{created}");
    let mut spec = client.get("/v1.41/services").await.1[0]["Spec"].take();
    assert_eq!(spec.pointer(servers).unwrap(), &json!(["", "192.0.2.53"]));
    let update = async |spec: &Value| {
        let version = client.version("web").await;
        let path = format!("/services/web/update?version={version}");
        client.post(&path, spec).await.1.to_string()
    };
    let task = || cluster.look(|state| state.services().next()?.spec.clone()?.task);
    let before = task();
    spec["Mode"]["Replicated"]["Replicas"] = json!(2);
    assert!(update(&spec).await.contains("pihole"));
    assert_eq!(task(), before);
    *spec.pointer_mut(servers).unwrap() = json!(["", "192.0.2.54"]);
    assert!(!update(&spec).await.contains(warning));
    assert_ne!(task(), before);
    let (_, service) = client.get("/services/web").await;
    assert!(!service.to_string().contains("pihole"), "{service}");
    assert_eq!(
        service["Spec"].pointer(servers).unwrap(),
        &json!(["192.0.2.54"])
    );
}

#[tokio::test]
async fn settings_without_an_effect_get_a_warning() {
    let client = Client::of(&FakeCluster::manager().await);
    let task = json!({"ContainerSpec": {"Image": "bb:1"}, "Resources": {"SwapBytes": -1}});
    let spec = json!({"TaskTemplate": task, "Mode": {"GlobalJob": {}}, "RollbackConfig": {}});
    let (status, created) = client.post("/v1.41/services/create", &spec).await;
    assert_eq!(status, 201, "{created}");
    for warning in ["swap limit has no effect", "rollback config has no effect"] {
        assert!(created.to_string().contains(warning), "{created}");
    }
    let options = json!({"com.docker.network.enable_ipv4": "maybe"});
    let body = overlay(
        "a",
        json!({"ConfigFrom": {"Network": "b"}, "Options": options}),
    );
    let (_, created) = client.post("/networks/create", &body).await;
    for warning in ["is not true or false", "--config-from"] {
        assert!(created.to_string().contains(warning), "{created}");
    }
}
