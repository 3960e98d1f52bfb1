//! Authorization: the roles and tenants that a credential grants access to.

use super::failure::{Failure, InvalidValue};
use super::name::Tenant;
pub use super::role::Role;
use std::sync::Arc;

/// Matches the tenants that a credential can access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TenantPattern {
    /// An exact tenant name.
    One(Tenant),
    /// All tenants with this prefix.
    Prefix(String),
}

impl TenantPattern {
    /// Parses a tenant name, or a prefix followed by `*`.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        match text.strip_suffix('*') {
            None => Tenant::parse(text.to_owned()).map(Self::One),
            Some("") => Ok(Self::Prefix(String::new())),
            Some(prefix) => {
                Tenant::parse(prefix.to_owned()).map(|_| Self::Prefix(prefix.to_owned()))
            }
        }
    }

    fn matches(&self, tenant: &str) -> bool {
        match self {
            Self::One(one) => one.as_str() == tenant,
            Self::Prefix(prefix) => tenant.starts_with(prefix),
        }
    }
}

/// Subjects are truncated to this many characters in permit names.
const MAX_SUBJECT_CHARS: usize = 128;

/// Selects the tenants in a listing.
#[derive(Clone, Debug)]
pub enum TenantFilter {
    /// A single tenant.
    One(Tenant),
    /// All tenants that match a credential's patterns.
    All(Vec<TenantPattern>),
}

impl TenantFilter {
    /// The tenant, if this is a single-tenant filter.
    pub fn one(&self) -> Option<&Tenant> {
        match self {
            Self::One(tenant) => Some(tenant),
            Self::All(_) => None,
        }
    }

    /// Whether the tenant matches.
    pub fn has(&self, tenant: &str) -> bool {
        match self {
            Self::One(one) => one.as_str() == tenant,
            Self::All(patterns) => patterns.iter().any(|pattern| pattern.matches(tenant)),
        }
    }

    /// The smallest matching name or prefix after a non-matching tenant. Lets an ordered scan skip
    /// ahead.
    pub fn next_after(&self, tenant: &str) -> Option<&str> {
        let Self::All(patterns) = self else {
            return None;
        };
        let starts = patterns.iter().map(|pattern| match pattern {
            TenantPattern::One(one) => one.as_str(),
            TenantPattern::Prefix(prefix) => prefix,
        });
        starts.filter(|start| *start > tenant).min()
    }
}

/// The permissions of one credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permit {
    name: Arc<str>,
    tenants: Vec<TenantPattern>,
    roles: Vec<Role>,
    /// Used if a request omits the tenant.
    own: Option<Tenant>,
}

impl Permit {
    /// Grants `roles` on `tenants`. The name is logged and must not be secret.
    pub fn new(name: String, tenants: Vec<TenantPattern>, roles: Vec<Role>) -> Self {
        let own = match tenants.as_slice() {
            [TenantPattern::One(own)] => Some(own.clone()),
            _ => None,
        };
        Self {
            name: name.into(),
            tenants,
            roles,
            own,
        }
    }

    /// Full access, used when authentication is disabled.
    pub fn everything() -> Self {
        let own = Tenant::or_default(String::new());
        Self {
            name: "anonymous".into(),
            tenants: vec![TenantPattern::Prefix(String::new())],
            roles: vec![Role::Admin],
            own: own.ok(),
        }
    }

    /// No access.
    pub fn nothing() -> Self {
        Self::new("nobody".to_owned(), Vec::new(), Vec::new())
    }

    /// Restricts the permit to the tenants and roles that a subject asserts. A `None` argument adds
    /// no restriction. Returns `None` if no tenant remains.
    pub fn narrowed(
        &self,
        subject: &str,
        tenants: Option<Vec<&str>>,
        roles: Option<Vec<&str>>,
    ) -> Option<Self> {
        let tenants: Vec<_> = match tenants {
            None => self.tenants.clone(),
            // Treat these as literal names, so that a pattern cannot widen the permit.
            Some(named) => named
                .into_iter()
                .filter(|tenant| self.is_for(tenant))
                .filter_map(|tenant| Tenant::parse(tenant.to_owned()).ok())
                .map(TenantPattern::One)
                .collect(),
        };
        let roles = match roles {
            None => self.roles.clone(),
            Some(named) => named
                .into_iter()
                .filter_map(Role::parse)
                .filter(|role| self.has(*role).is_ok())
                .collect(),
        };
        // The subject is untrusted: sanitize it to prevent log injection.
        let truncated = subject.chars().take(MAX_SUBJECT_CHARS);
        let sanitized = truncated.map(|char| if char.is_ascii_graphic() { char } else { '?' });
        let name = format!("{}/{}", self.name, sanitized.collect::<String>());
        (!tenants.is_empty()).then(|| Self::new(name, tenants, roles))
    }

    /// The credential's name.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// The default tenant, if the permit covers exactly one.
    pub fn own(&self) -> Option<&Tenant> {
        self.own.as_ref()
    }

    /// Whether the permit covers this tenant.
    pub fn is_for(&self, tenant: &str) -> bool {
        self.tenants.iter().any(|pattern| pattern.matches(tenant))
    }

    pub fn is_for_all_tenants(&self) -> bool {
        self.tenants.contains(&TenantPattern::Prefix(String::new()))
    }

    /// A filter for all tenants that the permit covers.
    pub fn tenants(&self) -> TenantFilter {
        match self.tenants.as_slice() {
            [TenantPattern::One(one)] => TenantFilter::One(one.clone()),
            several => TenantFilter::All(several.to_vec()),
        }
    }

    /// Checks the role, regardless of tenant.
    pub fn has(&self, role: Role) -> Result<(), Failure> {
        match self.roles.contains(&role) || self.roles.contains(&Role::Admin) {
            true => Ok(()),
            false => Err(Failure::RoleRequired(role)),
        }
    }

    /// Authorizes `role` on `tenant`. Fills in the default tenant if `tenant` is empty.
    pub fn admit(&self, role: Role, tenant: &mut String) -> Result<(), Failure> {
        if !tenant.is_empty() {
            if !self.is_for(tenant) {
                return Err(Failure::TenantForbidden);
            }
        } else if let Some(own) = &self.own {
            tenant.push_str(own.as_str());
        } else {
            let why = "tenant is required unless the credential covers exactly one tenant";
            return Err(Failure::field("tenant", InvalidValue::invalid(why)));
        }
        self.has(role)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permit(tenants: &[&str], roles: &[Role]) -> Permit {
        let pattern = |text: &&str| TenantPattern::parse(text).expect("a pattern");
        let tenants = tenants.iter().map(pattern).collect();
        Permit::new("test".to_owned(), tenants, roles.to_vec())
    }

    /// The effective tenant, or a label for the rejection.
    fn admitted(permit: &Permit, role: Role, tenant: &str) -> Result<String, &'static str> {
        let mut tenant = tenant.to_owned();
        match permit.admit(role, &mut tenant) {
            Ok(()) => Ok(tenant),
            Err(Failure::TenantForbidden) => Err("tenant"),
            Err(Failure::RoleRequired(required)) if required == role => Err("role"),
            Err(Failure::Invalid(_)) => Err("unnamed"),
            Err(other) => panic!("{other:?}"),
        }
    }

    #[test]
    fn credential_is_limited_to_its_tenants() {
        let permit = permit(&["shop", "team-*"], &[Role::Claim]);
        for (tenant, is_for) in [
            ("shop", true),
            ("shop2", false),
            ("team-", true),
            ("team-a", true),
            ("team", false),
            ("Shop", false),
        ] {
            let expected = match is_for {
                true => Ok(tenant.to_owned()),
                false => Err("tenant"),
            };
            assert_eq!(admitted(&permit, Role::Claim, tenant), expected, "{tenant}");
        }
    }

    #[test]
    fn sole_tenant_is_the_default() {
        let one = permit(&["shop"], &[Role::Lock]);
        assert_eq!(admitted(&one, Role::Lock, ""), Ok("shop".to_owned()));
        for several in [&["shop", "bank"][..], &["shop*"], &["*"], &[]] {
            let several = permit(several, &[Role::Lock]);
            assert_eq!(admitted(&several, Role::Lock, ""), Err("unnamed"));
        }
        let everybody = admitted(&Permit::everything(), Role::Lock, "");
        assert_eq!(everybody, Ok("default".to_owned()));
    }

    #[test]
    fn listing_skips_to_next_permitted_tenant() {
        let filter = permit(&["team-*", "bank", "shop"], &[]).tenants();
        for (behind, next) in [
            ("", Some("bank")),
            ("a", Some("bank")),
            ("bank2", Some("shop")),
            ("shop.old", Some("team-")),
            ("team", Some("team-")),
            ("teams", None),
        ] {
            assert!(!filter.has(behind), "{behind}");
            assert_eq!(filter.next_after(behind), next, "{behind}");
        }
        assert!(permit(&["*"], &[]).tenants().has("anybody"));
    }

    #[test]
    fn only_admin_implies_other_roles() {
        for own in Role::ALL {
            let permit = permit(&["*"], &[own]);
            for asked in Role::ALL {
                let expected = match own == asked || own == Role::Admin {
                    true => Ok("shop".to_owned()),
                    false => Err("role"),
                };
                let admitted = admitted(&permit, asked, "shop");
                assert_eq!(admitted, expected, "{own:?} asks for {asked:?}");
            }
        }
    }

    #[test]
    fn narrowing_never_widens() {
        let permit = permit(&["team-*", "shop"], &[Role::Claim, Role::Read]);
        let narrowed = |tenants, roles| permit.narrowed("a\nb", tenants, roles);
        let all = narrowed(None, None).expect("all tenants are left");
        assert_eq!(all.name().as_ref(), "test/a?b");
        assert_eq!((&all.tenants, &all.roles), (&permit.tenants, &permit.roles));
        for outside in [vec![], vec!["bank"], vec!["team-*"], vec!["*"], vec![""]] {
            assert_eq!(narrowed(Some(outside.clone()), None), None, "{outside:?}");
        }
        let roles = vec!["read", "admin", "lock", "reader"];
        let one = narrowed(Some(vec!["team-a", "bank"]), Some(roles)).expect("team-a is left");
        assert_eq!(admitted(&one, Role::Read, ""), Ok("team-a".to_owned()));
        assert_eq!(admitted(&one, Role::Read, "team-b"), Err("tenant"));
        for role in [Role::Claim, Role::Lock, Role::Resolve, Role::Admin] {
            assert_eq!(admitted(&one, role, ""), Err("role"), "{role:?}");
        }
        let admin = Permit::new("test".to_owned(), permit.tenants.clone(), vec![Role::Admin]);
        let less = admin.narrowed("a", None, Some(vec!["lock"]));
        let less = less.expect("all tenants are left");
        assert_eq!(admitted(&less, Role::Lock, "shop"), Ok("shop".to_owned()));
        assert_eq!(admitted(&less, Role::Admin, "shop"), Err("role"));
    }

    #[test]
    fn what_is_no_tenant_is_no_pattern() {
        for text in ["", "a b", "a*b", "**", "ä*"] {
            assert!(TenantPattern::parse(text).is_err(), "{text:?}");
        }
    }
}
