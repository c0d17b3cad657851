//! Configures the S3 client from `[files]` and the standard `AWS_*` variables.

use http::Uri;
use muster_agents::connector::is_http;
use muster_platform::error::ConfigError;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};

use crate::config::{self, FilesConfig};
use crate::outbound::url_encoding::encode_component;

type EnvVars = [(String, String)];

/// The variables that each source of credentials requires, in order of precedence.
const CREDENTIAL_SOURCES: [&[(&str, Key)]; 4] = [
    &[
        ("AWS_ACCESS_KEY_ID", Key::AccessKeyId),
        ("AWS_SECRET_ACCESS_KEY", Key::SecretAccessKey),
    ],
    &[
        ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
        ("AWS_ROLE_ARN", Key::RoleArn),
    ],
    &[(
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        Key::ContainerCredentialsRelativeUri,
    )],
    &[
        (
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            Key::ContainerCredentialsFullUri,
        ),
        (
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            Key::ContainerAuthorizationTokenFile,
        ),
    ],
];
/// Where two variables set the same key, the later one wins.
const CREDENTIAL_OPTIONS: [(&str, Key); 5] = [
    ("AWS_SESSION_TOKEN", Key::Token),
    ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
    ("AWS_ENDPOINT_URL", Key::StsEndpoint),
    ("AWS_ENDPOINT_URL_STS", Key::StsEndpoint),
    ("AWS_EC2_METADATA_SERVICE_ENDPOINT", Key::MetadataEndpoint),
];
const NO_CREDENTIALS: &str = "files.bucket: no credentials were found. Set the environment variables \
    `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, or use a workload identity. On EC2, you can use the \
    instance's role by setting `AWS_EC2_METADATA_DISABLED=false`";

fn variable(environment: &EnvVars, name: &str) -> Option<String> {
    environment
        .iter()
        .find(|(known, _)| known == name)
        .and_then(|(_, value)| config::clean_value(value))
}

fn amazon_url(service: &str, region: &str) -> String {
    let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{region}.amazonaws.com{suffix}")
}

fn builder_with_credentials(
    region: &str,
    environment: &EnvVars,
) -> Result<AmazonS3Builder, ConfigError> {
    let get = |name: &str| variable(environment, name);
    let mut builder =
        AmazonS3Builder::new().with_config(Key::StsEndpoint, amazon_url("sts", region));
    for (name, key) in CREDENTIAL_OPTIONS {
        if let Some(value) = get(name) {
            builder = builder.with_config(key, value);
        }
    }

    let Some(source) = CREDENTIAL_SOURCES
        .into_iter()
        .find(|source| get(source[0].0).is_some())
    else {
        // No credentials are configured. The S3 client would then fall back to the role of the EC2
        // instance. Allow that fallback only if the operator has set
        // `AWS_EC2_METADATA_DISABLED=false`. Otherwise fail now, so that an operator who forgot the
        // key finds out at startup.
        let uses_instance_role = get("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("false"));
        return if uses_instance_role {
            Ok(builder)
        } else {
            Err(ConfigError(NO_CREDENTIALS.into()))
        };
    };

    for &(name, key) in source {
        let missing = || {
            ConfigError(format!(
                "files.bucket: {} is set, but {name} is not. Set both environment variables",
                source[0].0
            ))
        };
        builder = builder.with_config(key, get(name).ok_or_else(missing)?);
    }

    Ok(builder)
}

fn bucket_url(name: &str, files: &FilesConfig, region: &str, environment: &EnvVars) -> String {
    let get = |name: &str| variable(environment, name);
    let custom = files
        .endpoint
        .clone()
        .or_else(|| get("AWS_ENDPOINT_URL_S3"))
        .or_else(|| get("AWS_ENDPOINT_URL"));

    // For Amazon S3, the bucket's name goes in the host name by default. But if the bucket's name
    // contains a dot, TLS verification would fail, because Amazon's wildcard certificate covers
    // only one level of subdomain. Such a name goes in the URL's path instead.
    let is_virtual_hosted = files
        .virtual_hosted
        .unwrap_or(custom.is_none() && !name.contains('.'));
    let endpoint = custom.unwrap_or_else(|| amazon_url("s3", region));
    let endpoint = endpoint.trim_end_matches('/');
    if is_virtual_hosted {
        endpoint.replacen("://", &format!("://{name}."), 1)
    } else {
        format!("{endpoint}/{name}")
    }
}

/// Returns the part of `prefix` before its last slash, as a URL path. This path is added to the
/// bucket's URL, and not to each object's name. The reason is that existing installations may have
/// a prefix such as `a//b` or `./a`, which the S3 client rejects in an object name.
fn folder_path(prefix: &str) -> String {
    let Some((folder, _)) = prefix.trim_start_matches('/').rsplit_once('/') else {
        return String::new();
    };

    let mut path = String::new();
    for segment in folder.split('/').filter(|segment| *segment != ".") {
        if segment == ".." {
            path.truncate(path.rfind('/').unwrap_or(0));
        } else {
            path.push('/');
            path.push_str(&encode_component(segment));
        }
    }

    path
}

/// A builder that has the bucket's URL, region and source of credentials.
pub(super) fn builder(
    name: &str,
    files: &FilesConfig,
    environment: &EnvVars,
) -> Result<AmazonS3Builder, ConfigError> {
    let get = |name: &str| variable(environment, name);
    let region = config::clean_value(&files.region)
        .or_else(|| get("AWS_REGION"))
        .or_else(|| get("AWS_DEFAULT_REGION"));
    let region = region.unwrap_or_else(|| "us-east-1".into());
    let url = format!(
        "{}{}",
        bucket_url(name, files, &region, environment),
        folder_path(&files.prefix)
    );

    if !url.parse::<Uri>().is_ok_and(|url| is_http(&url)) {
        return Err(ConfigError(
            "files.bucket: the bucket name, `files.endpoint` and `files.region` do not form a valid URL"
                .into(),
        ));
    }

    Ok(builder_with_credentials(&region, environment)?
        .with_region(region)
        .with_bucket_name(name)
        .with_endpoint(url)
        // In this mode, the client uses the URL unchanged and does not append the bucket's name.
        .with_virtual_hosted_style_request(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_endpoint_wins() {
        let environment = [
            ("AWS_ENDPOINT_URL", "https://all.example"),
            ("AWS_ENDPOINT_URL_S3", "https://s3.example"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut files = FilesConfig::default();
        assert_eq!(
            bucket_url("a", &files, "auto", &environment[..1]),
            "https://all.example/a"
        );

        assert_eq!(
            bucket_url("a", &files, "auto", &environment),
            "https://s3.example/a"
        );
        files.endpoint = Some("https://own.example".into());
        assert_eq!(
            bucket_url("a", &files, "auto", &environment),
            "https://own.example/a"
        );
    }

    #[test]
    fn the_bucket_is_named_in_the_host_or_in_the_path() {
        let custom = Some("https://s3.example:9000/");
        for (name, region, endpoint, virtual_hosted, url) in [
            (
                "a",
                "eu-west-1",
                None,
                None,
                "https://a.s3.eu-west-1.amazonaws.com",
            ),
            (
                "a.b",
                "eu-west-1",
                None,
                None,
                "https://s3.eu-west-1.amazonaws.com/a.b",
            ),
            (
                "a",
                "cn-north-1",
                None,
                Some(false),
                "https://s3.cn-north-1.amazonaws.com.cn/a",
            ),
            ("a", "auto", custom, None, "https://s3.example:9000/a"),
            ("a", "auto", custom, Some(true), "https://a.s3.example:9000"),
        ] {
            let files = FilesConfig {
                endpoint: endpoint.map(String::from),
                virtual_hosted,
                ..FilesConfig::default()
            };
            assert_eq!(bucket_url(name, &files, region, &[]), url);
        }
    }
}
