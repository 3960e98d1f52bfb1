//! What a credential allows: which roles, with which tenants.

use super::failure::{Failure, InvalidValue};
use super::name::Tenant;
use std::sync::Arc;

/// What somebody may do with a tenant's claims and locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Claim keys, and renew, complete and abandon those claims.
    Claim,
    /// Acquire locks, and renew and release them.
    Lock,
    /// See claims and locks, and what the service offers.
    Read,
    /// Settle claims that nobody else can.
    Resolve,
    /// All of it, and to take locks away from their holders.
    Admin,
}

impl Role {
    /// All there are.
    pub const ALL: [Self; 5] = [
        Self::Claim,
        Self::Lock,
        Self::Read,
        Self::Resolve,
        Self::Admin,
    ];

    /// Its name.
    pub fn word(self) -> &'static str {
        match self {
            Self::Claim => "claim",
            Self::Lock => "lock",
            Self::Read => "read",
            Self::Resolve => "resolve",
            Self::Admin => "admin",
        }
    }

    /// The role of this name.
    pub fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.word() == word)
    }
}

/// Tenants that a credential is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TenantPattern {
    /// The one of this name.
    One(Tenant),
    /// All whose names begin with this.
    Prefix(String),
}

impl TenantPattern {
    /// Reads a name, or a prefix with `*` behind it.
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

/// How much of somebody's name is told.
const LONGEST_TOLD: usize = 128;

/// Whose claims or locks are listed.
#[derive(Clone, Debug)]
pub enum TenantFilter {
    /// One tenant's.
    One(Tenant),
    /// Those of all tenants that a credential is for.
    All(Vec<TenantPattern>),
}

impl TenantFilter {
    /// The tenant, if it is one.
    pub fn one(&self) -> Option<&Tenant> {
        match self {
            Self::One(tenant) => Some(tenant),
            Self::All(_) => None,
        }
    }

    /// Whether this tenant's are among them.
    pub fn has(&self, tenant: &str) -> bool {
        match self {
            Self::One(one) => one.as_str() == tenant,
            Self::All(patterns) => patterns.iter().any(|pattern| pattern.matches(tenant)),
        }
    }

    /// Where tenants are in order: what the next one that is among them begins with or is, behind one that is not.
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

/// What one credential allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permit {
    name: Arc<str>,
    tenants: Vec<TenantPattern>,
    roles: Vec<Role>,
    /// The tenant of a request that names none.
    own: Option<Tenant>,
}

impl Permit {
    /// For these tenants, in these roles. The name is for logs, and is no secret.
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

    /// That of everybody, where no credentials are asked for.
    pub fn everything() -> Self {
        let own = Tenant::or_default(String::new());
        Self {
            name: "nobody in particular".into(),
            tenants: vec![TenantPattern::Prefix(String::new())],
            roles: vec![Role::Admin],
            own: own.ok(),
        }
    }

    /// That of nobody.
    pub fn nothing() -> Self {
        Self::new("nobody".to_owned(), Vec::new(), Vec::new())
    }

    /// What is left of it for one of those whom it is for, with the tenants and roles that he names, where he has to name
    /// them. None where no tenant is left.
    pub fn narrowed(
        &self,
        whom: &str,
        tenants: Option<Vec<&str>>,
        roles: Option<Vec<&str>>,
    ) -> Option<Self> {
        let tenants: Vec<_> = match tenants {
            None => self.tenants.clone(),
            // Whatever stands there is a name: nobody widens a permit by a pattern.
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
        // Others chose these words, and they are to make no line of the log look like another.
        let told = whom.chars().take(LONGEST_TOLD);
        let plain = told.map(|char| if char.is_ascii_graphic() { char } else { '?' });
        let name = format!("{}/{}", self.name, plain.collect::<String>());
        (!tenants.is_empty()).then(|| Self::new(name, tenants, roles))
    }

    /// What the credential is called.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// The tenant that it is for, where that is exactly one.
    pub fn own(&self) -> Option<&Tenant> {
        self.own.as_ref()
    }

    /// Whether it is good for this tenant.
    pub fn is_for(&self, tenant: &str) -> bool {
        self.tenants.iter().any(|pattern| pattern.matches(tenant))
    }

    /// All tenants that it is for.
    pub fn tenants(&self) -> TenantFilter {
        match self.tenants.as_slice() {
            [TenantPattern::One(one)] => TenantFilter::One(one.clone()),
            several => TenantFilter::All(several.to_vec()),
        }
    }

    /// Whether it has this role, for whichever tenant.
    pub fn has(&self, role: Role) -> Result<(), Failure> {
        match self.roles.contains(&role) || self.roles.contains(&Role::Admin) {
            true => Ok(()),
            false => Err(Failure::RoleRequired(role)),
        }
    }

    /// Whether it allows this role with a request's tenant, which is filled in where the request names none.
    pub fn admit(&self, role: Role, tenant: &mut String) -> Result<(), Failure> {
        if !tenant.is_empty() {
            if !self.is_for(tenant) {
                return Err(Failure::TenantForbidden);
            }
        } else if let Some(own) = &self.own {
            tenant.push_str(own.as_str());
        } else {
            let why = "tenant must be named: the credential is not for exactly one";
            return Err(Failure::field("tenant", InvalidValue::invalid(why)));
        }
        self.has(role)
    }
}

#[deprecated(note = "renamed to `TenantFilter`")]
#[doc(hidden)]
pub use TenantFilter as Whose;

#[cfg(test)]
mod tests {
    use super::*;

    fn permit(tenants: &[&str], roles: &[Role]) -> Permit {
        let pattern = |text: &&str| TenantPattern::parse(text).expect("a pattern");
        let tenants = tenants.iter().map(pattern).collect();
        Permit::new("test".to_owned(), tenants, roles.to_vec())
    }

    /// The tenant that a request comes to be for, or a word for why it is refused.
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
    fn a_credential_is_good_for_its_tenants_alone() {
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
    fn a_request_without_a_tenant_is_for_the_credentials_own_where_it_has_exactly_one() {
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
    fn a_listing_in_the_order_of_tenants_goes_on_with_the_next_that_may_be_read() {
        let whose = permit(&["team-*", "bank", "shop"], &[]).tenants();
        for (behind, next) in [
            ("", Some("bank")),
            ("a", Some("bank")),
            ("bank2", Some("shop")),
            ("shop.old", Some("team-")),
            ("team", Some("team-")),
            ("teams", None),
        ] {
            assert!(!whose.has(behind), "{behind}");
            assert_eq!(whose.next_after(behind), next, "{behind}");
        }
        assert!(permit(&["*"], &[]).tenants().has("anybody"));
    }

    #[test]
    fn a_role_allows_itself_alone_and_admin_allows_all() {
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
    fn a_permit_is_narrowed_by_what_somebody_names_and_never_widened() {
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
