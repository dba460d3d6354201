//! Certificate verification.
//!
//! This follows rustls, with two relaxations that clusters built with go-dqlite's `app` need:
//!
//! - A CA certificate is accepted as an end-entity certificate if it is itself in the CA file. `openssl req -x509`
//!   creates such certificates, and these clusters share one.
//! - A server certificate is accepted if it is valid for the dialled host or for the first name in our own certificate.
//!   Nodes that share one certificate need not have their addresses in it.
//!
//! Node and client certificates are told apart by their extended key usage. Nodes are servers, so a certificate limited
//! to `clientAuth` is not a node certificate. If a CA sets no usages, a DNS name that only nodes have can be required
//! as well. A CA's own certificate is not restricted, since it can sign others anyway. A certificate that
//! states rights is never a node certificate, whatever its usages.
//!
//! A certificate that states no rights has all of them. A company's CA also signs for unrelated servers, so such a certificate
//! has to show that it is meant for this cluster: by the name that all of its certificates share, or by a member's host.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};

use crate::config::TlsError;
use crate::revocation::Revocations;
use crate::secret::is_from_secret;
use crate::trust::Trust;
use crate::{explain, peer};

/// The minimum interval between log messages about revoked certificates.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The hosts of all members that a node has known. They outlast a reload.
pub(crate) type MemberHosts = Arc<Mutex<BTreeSet<String>>>;

/// Verifies client and server certificates.
#[derive(Debug)]
pub(crate) struct Verifier {
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
    roots: Arc<RootCertStore>,
    /// The CA certificates, any of which a peer may present as its own.
    pub(crate) trusted: Vec<CertificateDer<'static>>,
    own_name: Option<ServerName<'static>>,
    own: CertificateDer<'static>,
    pub(crate) member_hosts: MemberHosts,
    /// Our own certificate has an extended key usage, so those of the other nodes are expected to have one.
    states_usage: bool,
    /// The DNS name that node certificates must contain.
    node_name: Option<ServerName<'static>>,
    provider: Arc<CryptoProvider>,
    pub(crate) revocations: Arc<Revocations>,
    /// Client certificates that state no rights are rejected.
    pub(crate) requires_rights: bool,
    /// What clients have to satisfy as well, while only members are admitted with an old secret.
    pub(crate) for_clients: Option<Trust>,
    /// When a revoked certificate was last logged.
    logged_at: Mutex<Option<Instant>>,
}

/// Verifies client certificates, but also accepts clients that have none.
#[derive(Debug)]
pub(crate) struct OptionalCertificate {
    pub(crate) verifier: Arc<Verifier>,
}

/// Why a [`Verifier`] cannot be built.
#[derive(Debug)]
pub(crate) enum SetupError {
    EmptyChain,
    Certificate(webpki::Error),
    Builder(VerifierBuilderError),
}

impl fmt::Display for SetupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SetupError::EmptyChain => f.write_str("holds no certificate"),
            SetupError::Certificate(error) => f.write_str(&explain::pki(error)),
            SetupError::Builder(error) => write!(f, "{error}"),
        }
    }
}

impl Verifier {
    /// Creates a verifier for an endpoint that presents `chain` and trusts the CAs in `trusted`, from which `roots` was
    /// built.
    pub(crate) fn new(
        roots: RootCertStore,
        trusted: Vec<CertificateDer<'static>>,
        chain: &[CertificateDer<'static>],
        node_name: Option<ServerName<'static>>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Verifier, SetupError> {
        let roots = Arc::new(roots);
        let own = chain.first().ok_or(SetupError::EmptyChain)?;
        let states_usage = peer::states_usage(own);
        let own = webpki::EndEntityCert::try_from(own).map_err(SetupError::Certificate)?;
        let own_name = own
            .valid_dns_names()
            .find_map(|name| ServerName::try_from(name.to_owned()).ok());
        let servers =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(provider))
                .build()
                .map_err(SetupError::Builder)?;
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(provider))
                .build()
                .map_err(SetupError::Builder)?;
        Ok(Verifier {
            servers,
            clients,
            roots,
            trusted,
            own_name,
            own: chain[0].clone(),
            member_hosts: MemberHosts::default(),
            states_usage,
            node_name,
            provider: Arc::clone(provider),
            revocations: Arc::default(),
            requires_rights: false,
            for_clients: None,
            logged_at: Mutex::default(),
        })
    }

    /// Returns the first DNS name in our own certificate.
    pub(crate) fn own_name(&self) -> Option<&ServerName<'static>> {
        self.own_name.as_ref()
    }

    /// Checks that peers with the same CAs would accept this certificate from both a client and a node, at any address.
    pub(crate) fn check_own(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let (own, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.check_client_chain(own, intermediates, now)?;
        self.check_node(chain, now)
    }

    /// Checks that this is a node certificate: valid for a server, and with the node name if one is required.
    pub(crate) fn check_node(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let (own, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let parsed = ParsedCertificate::try_from(own)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )
        .or_else(|error| self.allow_trusted_ca(own, error))?;
        check_states_no_rights(own)?;
        match &self.node_name {
            Some(name) => verify_server_name(&parsed, name),
            None => Ok(()),
        }
    }

    /// Returns whether both trust the same CAs. A shared self-signed certificate does not count, since the machines renew it one by
    /// one, and have only their open connections meanwhile.
    pub(crate) fn has_cas_of(&self, other: &Verifier) -> bool {
        let [ours, theirs] = [self, other].map(|it| it.trusted.iter().filter(|ca| **ca != it.own));
        ours.eq(theirs)
    }

    /// Returns whether the node name or the key usage tells node certificates from others.
    pub(crate) fn can_identify_nodes(&self) -> bool {
        self.node_name.is_some() || self.states_usage
    }

    /// Returns whether a certificate that [may be a node's](Verifier::check_node) was also meant for one. A CA that
    /// drops a request's extensions issues a client certificate that has no rights, and is valid for every usage.
    fn is_meant_for_node(&self, cert: &CertificateDer<'_>) -> bool {
        let has_usage = peer::states_usage(cert) || self.trusted.iter().any(|ca| ca == cert);
        self.node_name.is_some() || peer::names_a_host(cert) && (has_usage || !self.states_usage)
    }

    /// Returns whether a certificate names this cluster or a member. A wildcard counts only if our own certificate has it too.
    fn is_meant_for_cluster(&self, cert: &CertificateDer<'_>) -> bool {
        if self.own == *cert || self.trusted.iter().any(|ca| ca == cert) {
            return true;
        }
        let ((own, _), (names, addresses)) = (peer::hosts(&self.own), peer::hosts(cert));
        let node_name = self.node_name.as_ref().map(ServerName::to_str);
        let members = dq_os::lock(&self.member_hosts);
        names.iter().chain(&addresses).any(|name| {
            own.first() == Some(name)
                || name.starts_with('*') && own.contains(name)
                || node_name
                    .as_ref()
                    .is_some_and(|it| it.eq_ignore_ascii_case(name))
                || members.contains(name)
        })
    }

    /// Checks that a trusted CA has issued this certificate for a client.
    pub(crate) fn check_client_chain(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        match self.clients.verify_client_cert(cert, intermediates, now) {
            Ok(_) => Ok(()),
            Err(error) => self.allow_trusted_ca(cert, error),
        }
    }

    fn check_not_revoked(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        if !self.revocations.includes_chain(chain) {
            return Ok(());
        }
        // The name is logged here because the error that sends the right alert cannot carry it.
        let mut logged_at = dq_os::lock(&self.logged_at);
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            log::warn!(
                "refused the revoked certificate of {:?}",
                peer::name(&chain[0])
            );
        }
        Err(CertificateError::Revoked.into())
    }

    /// Suppresses the error that a CA certificate was used as an end entity, if that certificate is itself in the CA
    /// file. webpki raises this error only after the dates have been checked.
    fn allow_trusted_ca(&self, cert: &CertificateDer<'_>, error: Error) -> Result<(), Error> {
        let is_authority = match &error {
            Error::InvalidCertificate(CertificateError::Other(other)) => matches!(
                other.0.downcast_ref::<webpki::Error>(),
                Some(webpki::Error::CaUsedAsEndEntity)
            ),
            _ => false,
        };
        if is_authority && self.trusted.iter().any(|trusted| trusted == cert) {
            Ok(())
        } else if error == CertificateError::UnknownIssuer.into()
            && is_from_secret(cert)
            && self.trusted.iter().any(|ca| is_from_secret(ca))
        {
            // This error has an alert of its own, so that the other side can name the cause too.
            Err(CertificateError::ApplicationVerificationFailure.into())
        } else {
            Err(error)
        }
    }

    fn verify_for(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let servers = &self.servers;
        if let Err(error) = servers.verify_server_cert(cert, intermediates, name, &[], now) {
            self.allow_trusted_ca(cert, error)?;
            verify_server_name(&ParsedCertificate::try_from(cert)?, name)?;
        }
        Ok(())
    }
}

/// Returns the error for a certificate that is valid, but cannot be accepted because of its rights.
fn rejected(cert: &CertificateDer<'_>, why: &dyn fmt::Display) -> Error {
    let why = TlsError(format!("the certificate of {:?}: {why}", peer::name(cert)));
    CertificateError::Other(OtherError(Arc::new(why))).into()
}

/// Keeps a restricted client from acting as a node, even if its CA allows every certificate to be a server.
fn check_states_no_rights(cert: &CertificateDer<'_>) -> Result<(), Error> {
    match peer::stated_rights(cert) {
        Ok(None) => Ok(()),
        Ok(Some(_)) => Err(rejected(cert, &"it states rights, so it is for a client")),
        Err(error) => Err(rejected(cert, &error)),
    }
}

fn is_name_mismatch(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        )
    )
}

/// Implements the signature methods, which both traits share, by delegating to one of the verifiers.
macro_rules! delegate_signatures {
    ($($field:ident).+) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self$(.$field)+.verify_tls12_signature(message, cert, dss)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self$(.$field)+.verify_tls13_signature(message, cert, dss)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self$(.$field)+.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match (
            self.verify_for(cert, intermediates, name, now),
            &self.own_name,
        ) {
            (Ok(()), _) => {}
            (Err(error), Some(own)) if is_name_mismatch(&error) => {
                // If that fails too, report the error for the dialled name.
                self.verify_for(cert, intermediates, own, now)
                    .map_err(|_| error)?;
            }
            (Err(error), _) => return Err(error),
        }
        check_states_no_rights(cert)?;
        self.check_not_revoked(&[std::slice::from_ref(cert), intermediates].concat())?;
        Ok(ServerCertVerified::assertion())
    }

    delegate_signatures!(servers);
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_client_chain(cert, intermediates, now)?;
        let chain = [std::slice::from_ref(cert), intermediates].concat();
        self.check_not_revoked(&chain)?;
        let rights = peer::stated_rights(cert).map_err(|error| rejected(cert, &error))?;
        let is_node = || self.check_node(&chain, now).is_ok() && self.is_meant_for_node(cert);
        if let Some(trust) = &self.for_clients
            && trust.withdraws_chain(
                &Vec::from_iter(chain.iter().map(|it| it.clone().into_owned())),
                now,
            )
            && !is_node()
        {
            // As if its secret had been removed.
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        if self.requires_rights && rights.is_none() && !is_node() {
            let why = "it states no rights, which this node requires: issue it again with dq: URIs or, if it is \
                       for a node, with the node's names and extendedKeyUsage=serverAuth,clientAuth";
            return Err(rejected(cert, &why));
        }
        if rights.is_none() && !self.is_meant_for_cluster(cert) && !peer::is_from_cert_client(cert)
        {
            let shared = peer::hosts(&self.own).0.into_iter().next();
            let name = shared.map_or("a member's host".to_owned(), |it| format!("the name {it}"));
            let why = format!(
                "it states no rights and is not for this cluster: issue it again with dq: URIs or, for all rights, with {name}"
            );
            return Err(rejected(cert, &why));
        }
        Ok(ClientCertVerified::assertion())
    }

    delegate_signatures!(clients);
}

impl ClientCertVerifier for OptionalCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        cert: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verifier.verify_client_cert(cert, intermediates, now)
    }

    delegate_signatures!(verifier.clients);
}

#[cfg(test)]
mod tests {
    use std::slice;

    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    };

    use super::*;

    struct Authority {
        issuer: Issuer<'static, KeyPair>,
        certificate: CertificateDer<'static>,
    }

    impl Authority {
        fn new() -> Authority {
            let mut params = CertificateParams::new(Vec::new()).expect("no names are good names");
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let key = KeyPair::generate().expect("a key can be made");
            let certificate = params.self_signed(&key).expect("it signs").der().clone();
            Authority {
                issuer: Issuer::new(params, key),
                certificate,
            }
        }

        fn issue(&self, name: &str, usages: &[ExtendedKeyUsagePurpose]) -> CertificateDer<'static> {
            let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
            params.extended_key_usages = usages.to_vec();
            let key = KeyPair::generate().expect("a key can be made");
            let certificate = params.signed_by(&key, &self.issuer).expect("it signs");
            certificate.der().clone()
        }

        /// Returns the verifier of a node whose certificate is `own`.
        fn verifier(&self, own: &CertificateDer<'static>, node_name: Option<&str>) -> Verifier {
            let mut roots = RootCertStore::empty();
            roots.add(self.certificate.clone()).expect("an authority");
            let node_name =
                node_name.map(|name| ServerName::try_from(name.to_owned()).expect("a name"));
            let provider = Arc::new(crate::provider());
            let trusted = vec![self.certificate.clone()];
            Verifier::new(roots, trusted, slice::from_ref(own), node_name, &provider).expect("good")
        }
    }

    #[test]
    fn node_check_rejects_client_only_certificate() {
        let authority = Authority::new();
        let own = authority.issue("a.example", &[]);
        let verifier = authority.verifier(&own, None);
        for (usages, is_node) in [
            (&[][..], true),
            (&[ServerAuth, ClientAuth], true),
            (&[ClientAuth], false),
        ] {
            let certificate = authority.issue("a.example", usages);
            let client = verifier.verify_client_cert(&certificate, &[], UnixTime::now());
            assert!(client.is_ok(), "{client:?}");
            let node = verifier.check_node(&[certificate], UnixTime::now());
            assert_eq!(node.is_ok(), is_node, "{usages:?}: {node:?}");
        }
        // A single self-signed certificate shared by all nodes.
        let shared = authority.verifier(&authority.certificate, None);
        shared
            .check_own(slice::from_ref(&authority.certificate), UnixTime::now())
            .expect("a node's");
    }

    #[test]
    fn certificate_without_rights_must_name_the_cluster_or_a_member() {
        let authority = Authority::new();
        let verifier = authority.verifier(&authority.issue("db.example", &[]), None);
        let members = ["db2.example", "fd00::2"].map(str::to_owned);
        verifier.member_hosts.lock().unwrap().extend(members);
        for (name, is_admitted) in [
            ("DB.example", true),
            ("db2.example", true),
            ("fd00:0::2", true),
            ("fd00::3", false),
            ("www.example", false),
            ("*.example", false),
        ] {
            let certificate = authority.issue(name, &[ServerAuth, ClientAuth]);
            let verified = verifier.verify_client_cert(&certificate, &[], UnixTime::now());
            assert_eq!(verified.is_ok(), is_admitted, "{name}");
        }
    }

    #[test]
    fn node_check_requires_the_node_name() {
        let authority = Authority::new();
        let own = authority.issue("node.example", &[]);
        let verifier = authority.verifier(&own, Some("node.example"));
        let now = UnixTime::now();
        verifier.check_own(&[own], now).expect("a node's");
        let other = authority.issue("other.example", &[]);
        verifier
            .member_hosts
            .lock()
            .unwrap()
            .insert("other.example".to_owned());
        assert!(verifier.verify_client_cert(&other, &[], now).is_ok());
        assert!(verifier.check_node(&[other], now).is_err());
    }
}
