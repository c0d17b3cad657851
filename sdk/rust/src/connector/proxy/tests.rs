//! Runs the proxy test cases that all three libraries share.

use serde_json::{Value, json};

use super::*;

#[test]
fn the_variables_name_the_same_proxy_as_in_the_other_libraries() {
    let cases: Vec<Value> =
        serde_json::from_str(include_str!("../../../../tests/proxies.json")).unwrap();
    for case in cases {
        let target: Uri = case["url"].as_str().unwrap().parse().unwrap();
        let found = find(&target, &|name| {
            case["env"][name].as_str().map(str::to_owned)
        });
        if let Some(variable) = case["invalid"].as_str() {
            let message = found.err().unwrap();
            assert!(
                message.contains(variable) && !message.contains("secret"),
                "{message}"
            );
            continue;
        }

        let proxy = found.unwrap();
        let origin = proxy
            .as_ref()
            .map(|proxy| proxy.uri.to_string().trim_end_matches('/').to_owned());
        assert_eq!(json!(origin), case["proxy"], "{case}");
        let credentials = proxy.and_then(|proxy| proxy.authorization).map(|header| {
            let encoded = header.to_str().unwrap().strip_prefix("Basic ").unwrap();
            String::from_utf8(STANDARD.decode(encoded).unwrap()).unwrap()
        });
        assert_eq!(json!(credentials), case["credentials"], "{case}");
    }
}

#[test]
fn a_socks_proxy_is_not_used() {
    let variable =
        |name: &str| (name == "ALL_PROXY").then(|| "socks5://proxy.test:1080".to_owned());
    assert!(
        find(&Uri::from_static("http://muster.test"), &variable)
            .unwrap()
            .is_none()
    );
}
