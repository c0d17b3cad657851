//! Finds a person's name and role in what the provider says about them.

use muster_protocol::agents::staff::{StaffMember, StaffRole};
use serde_json::Value;

use super::{ConfirmedPerson, SignInError};
use crate::config::{OidcConfig, StaffSelector};

/// The longest address or user name that is used. Both end up in the session's cookie.
const NAME_BYTES_MAX: usize = 254;

const GOOGLE_ISSUER: &str = "https://accounts.google.com";
const GMAIL_DOMAINS: [&str; 2] = ["gmail.com", "googlemail.com"];

fn is_google(settings: &OidcConfig) -> bool {
    settings.issuer.as_deref() == Some(GOOGLE_ISSUER)
}

/// Returns whether the provider knows who has the address in these claims today.
///
/// Anybody can open a Google account with an address at work. Google calls that address verified
/// for ever, even after the person has left. Google manages only Gmail addresses, and those of
/// Workspace accounts, which have the claim `hd`.
fn is_authoritative_for_address(claims: &Value, settings: &OidcConfig) -> bool {
    if !is_google(settings) {
        return true;
    }

    let address = claims["email"].as_str().unwrap_or_default();
    let (_, domain) = address.rsplit_once('@').unwrap_or_default();
    let is_gmail = GMAIL_DOMAINS.contains(&domain.to_ascii_lowercase().as_str());
    is_gmail || claims["hd"].as_str().is_some_and(|hd| !hd.is_empty())
}

pub(super) struct PersonClaims {
    subject: String,
    username: Option<String>,
    email: Option<String>,
    /// `None` if the provider does not say.
    is_email_verified: Option<bool>,
    /// `None` if the provider sent no list, which differs from an empty list.
    groups: Option<Vec<String>>,
    /// Entra ID replaces a long list of groups with a pointer to its own API.
    has_too_many_groups: bool,
    /// The name that the ID token gave before UserInfo was added. It is kept, so that a person's
    /// name does not depend on whether their role made that request necessary.
    name_in_token: Option<String>,
}

impl PersonClaims {
    pub fn parse(subject: &str, claims: &Value, settings: &OidcConfig) -> Self {
        let groups_claim = settings.groups_claim.as_str();
        let name_in = |claim: &str| {
            let name = claims[claim].as_str()?;
            (1..=NAME_BYTES_MAX)
                .contains(&name.len())
                .then(|| name.to_owned())
        };

        let is_email_verified = match &claims["email_verified"] {
            Value::Bool(is_verified) => Some(*is_verified),
            // Amazon Cognito sends a string.
            Value::String(text) => Some(text == "true"),
            _ => None,
        };
        let is_email_verified = is_email_verified
            .map(|is_verified| is_verified && is_authoritative_for_address(claims, settings));

        let groups = match &claims[groups_claim] {
            Value::Array(groups) => {
                let names = groups.iter().filter_map(Value::as_str);
                Some(names.map(str::to_owned).collect())
            }
            Value::String(group) => Some(vec![group.clone()]),
            _ => None,
        };

        Self {
            subject: subject.to_owned(),
            username: name_in("preferred_username"),
            email: name_in("email"),
            is_email_verified,
            groups,
            has_too_many_groups: !claims["_claim_names"][groups_claim].is_null(),
            name_in_token: None,
        }
    }

    /// Returns whether a claim is missing that could decide the person's role or name.
    pub fn is_incomplete(&self, settings: &OidcConfig) -> bool {
        if !self.has_name() {
            return true;
        }
        // No further claim can give a higher role.
        if self.role(settings) == Some(StaffRole::Operator) {
            return false;
        }

        let is_undecided = |selector: &StaffSelector| match selector {
            StaffSelector::Group(_) => self.groups.is_none(),
            StaffSelector::Email(_) => !self.has_email_claims(),
        };
        settings.selectors().any(is_undecided)
    }

    /// Takes the missing claims from a response of the provider's UserInfo endpoint.
    pub fn complete(
        &mut self,
        user_info: &Value,
        settings: &OidcConfig,
    ) -> Result<(), SignInError> {
        if user_info["sub"] != self.subject {
            return Err(SignInError::Unconfirmed(
                "The identity provider's UserInfo response is about another person (`sub`).".into(),
            ));
        }

        if self.has_name() {
            self.name_in_token = Some(self.name());
        }

        let more = Self::parse(&self.subject, user_info, settings);
        // An address and its verification are taken together, so that one cannot vouch for another.
        if !self.has_email_claims() && more.email.is_some() {
            self.email = more.email;
            self.is_email_verified = more.is_email_verified;
        }
        self.username = self.username.take().or(more.username);
        self.groups = self.groups.take().or(more.groups);
        Ok(())
    }

    pub fn admit(self, settings: &OidcConfig) -> Result<ConfirmedPerson, SignInError> {
        let Some(role) = self.role(settings) else {
            return Err(SignInError::NoRole(self.explain_missing_role(settings)));
        };

        let member = StaffMember::new(&self.name(), role).map_err(|_| {
            SignInError::Unconfirmed(
                "Your name at the identity provider is too long, or is not printable.".into(),
            )
        })?;
        Ok(ConfirmedPerson {
            subject: self.subject,
            login_hint: self.username.or(self.email),
            member,
        })
    }

    fn role(&self, settings: &OidcConfig) -> Option<StaffRole> {
        let is_selected = |selector: &StaffSelector| self.matches(selector);
        if settings.operators.iter().any(is_selected) {
            Some(StaffRole::Operator)
        } else if settings.viewers.iter().any(is_selected) {
            Some(StaffRole::Viewer)
        } else {
            None
        }
    }

    fn has_name(&self) -> bool {
        self.verified_email().is_some() || self.username.is_some()
    }

    fn has_email_claims(&self) -> bool {
        self.email.is_some() && self.is_email_verified.is_some()
    }

    fn verified_email(&self) -> Option<&str> {
        match self.is_email_verified {
            Some(true) => self.email.as_deref(),
            _ => None,
        }
    }

    fn matches(&self, selector: &StaffSelector) -> bool {
        match selector {
            StaffSelector::Group(name) => self.groups.iter().flatten().any(|group| group == name),
            StaffSelector::Email(address) => self
                .verified_email()
                .is_some_and(|email| email.eq_ignore_ascii_case(address)),
        }
    }

    /// The name for the audit log. People can often choose their user name or an unverified
    /// address, so those never appear without the subject.
    fn name(&self) -> String {
        if let Some(name) = &self.name_in_token {
            return name.clone();
        }
        if let Some(email) = self.verified_email() {
            return email.to_owned();
        }

        let unverified_name = self.username.as_deref().or(self.email.as_deref());
        format!(
            "{} ({})",
            unverified_name.unwrap_or("unnamed"),
            self.subject
        )
    }

    fn explain_missing_role(&self, settings: &OidcConfig) -> String {
        let mut message = format!(
            "{} has no role in this console. Ask an operator to add you to `oidc.operators` or \
             `oidc.viewers`, or to a group that is listed there.",
            self.name()
        );

        let is_group = |selector: &StaffSelector| matches!(selector, StaffSelector::Group(_));
        if self.has_too_many_groups {
            message
                .push_str(" You are in more groups than the identity provider lists in a token.");
        } else if self.groups.is_none() && settings.selectors().any(is_group) {
            message.push_str(&format!(
                " The identity provider sent no `{}` claim. It may need a scope in `oidc.scopes`.",
                settings.groups_claim
            ));
        }
        if self.verified_email().is_none() && !settings.selectors().all(is_group) {
            message.push_str(" The identity provider sent no verified address.");
            if is_google(settings) {
                message.push_str(" At Google, sign in with a Gmail or Workspace account.");
            }
        }
        message
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings() -> OidcConfig {
        let settings = json!({
            "operators": ["group:platform", "email:oncall@example.com"],
            "viewers": ["group:support"],
        });
        serde_json::from_value(settings).unwrap()
    }

    fn parse(claims: &Value) -> PersonClaims {
        PersonClaims::parse("s1", claims, &settings())
    }

    #[test]
    fn a_group_or_a_verified_address_gives_the_highest_role() {
        for (claims, name, role) in [
            (
                json!({ "groups": ["support", "platform"] }),
                "unnamed (s1)",
                StaffRole::Operator,
            ),
            (
                json!({ "email": "OnCall@example.com", "email_verified": "true" }),
                "OnCall@example.com",
                StaffRole::Operator,
            ),
            (
                json!({ "groups": "support", "email": "oncall@example.com" }),
                "oncall@example.com (s1)",
                StaffRole::Viewer,
            ),
        ] {
            let member = parse(&claims).admit(&settings()).unwrap().member;
            assert_eq!((member.name.as_str(), member.role), (name, role));
        }
    }

    #[test]
    fn anybody_else_is_told_what_is_missing() {
        for (claims, hint) in [
            (json!({ "groups": ["Platform"] }), "has no role"),
            (json!({ "groups": ["oncall@example.com"] }), "has no role"),
            (
                json!({ "email": "oncall@example.com", "email_verified": false }),
                "no verified address",
            ),
            (json!({}), "no `groups` claim"),
            (
                json!({ "_claim_names": { "groups": "src1" } }),
                "more groups than",
            ),
        ] {
            let Err(SignInError::NoRole(message)) = parse(&claims).admit(&settings()) else {
                panic!("{claims} is admitted");
            };
            assert!(message.contains(hint), "{claims}: {message}");
        }
    }

    #[test]
    fn an_address_at_google_counts_only_if_google_manages_it() {
        let settings = json!({
            "issuer": GOOGLE_ISSUER,
            "operators": ["email:ada@example.com", "email:ada@gmail.com"],
        });
        let settings: OidcConfig = serde_json::from_value(settings).unwrap();

        for (email, hd, is_admitted) in [
            ("ada@example.com", None, false),
            ("ada@example.com", Some("example.com"), true),
            ("Ada@Gmail.com", None, true),
        ] {
            let claims = json!({ "sub": "s1", "email": email, "email_verified": true, "hd": hd });
            let from_token = PersonClaims::parse("s1", &claims, &settings);
            let mut from_user_info = PersonClaims::parse("s1", &json!({}), &settings);
            from_user_info.complete(&claims, &settings).unwrap();

            for person in [from_token, from_user_info] {
                assert_eq!(person.admit(&settings).is_ok(), is_admitted, "{claims}");
            }
        }
    }

    #[test]
    fn user_info_adds_only_what_the_token_lacks() {
        let mut person = parse(&json!({ "groups": ["support"], "email": "oncall@example.com" }));
        assert!(person.is_incomplete(&settings()));
        let other_person = json!({ "sub": "s2" });
        assert!(person.complete(&other_person, &settings()).is_err());

        let user_info = json!({
            "sub": "s1", "groups": ["platform"], "email": "other@example.com", "email_verified": true,
        });
        person.complete(&user_info, &settings()).unwrap();
        assert!(!person.is_incomplete(&settings()));

        let member = person.admit(&settings()).unwrap().member;
        assert_eq!(member.name, "other@example.com");
        assert_eq!(member.role, StaffRole::Viewer);
    }
}
