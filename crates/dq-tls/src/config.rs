//! Builds the TLS configuration from certificates or a secret, and reloads it when their files change.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, fs};

use dq_os::file::anchored;
use dq_wire::rights::Rights;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, DnsName, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, NoServerSessionStorage};
use rustls::{ClientConfig, CommonState, RootCertStore, ServerConfig};

use crate::expiry::{Expiry, ExpiryTracker};
use crate::explain::{SUPPORTED_KEYS, explain};
use crate::files::Credentials;
use crate::groups::Servers;
use crate::peer::{self, Peer};
use crate::revocation::Revocations;
use crate::rotation::Rotation;
use crate::secret::{Content, Secret};
use crate::trust::Trust;
use crate::verify::{MemberHosts, OptionalCertificate, Verifier};

/// Minimum interval between checks for changed files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a file of secrets may be unusable before that counts as a failed withdrawal, and not as an edit in progress.
const RELOAD_GRACE: Duration = Duration::from_secs(30);

/// The credentials of a node or client: the cluster's secret, or a certificate with its private key and the trusted CAs.
///
/// The files are checked when a connection starts, at most once a second. Changed files are reloaded and apply to new
/// connections. If they are invalid, for example because only one of them has been replaced so far, the old ones stay
/// in use and the reason is logged. A new revocation list takes effect even then. If a file of secrets stays unusable for 30 s after a
/// new first secret was added to it, a node admits clients only with that one.
#[derive(Clone)]
pub struct TlsConfig(Arc<Shared>, Plain);

/// Whether connections without TLS are allowed too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Plain {
    Refused,
    Allowed,
}

struct Shared {
    files: Files,
    state: Mutex<State>,
}

struct State {
    loaded: Arc<Loaded>,
    /// The state of the files when `loaded` was read.
    fingerprint: Fingerprint,
    /// The state of the files that a warning was last logged for. They are still retried, because a certificate may
    /// become valid later.
    refused: Option<(Fingerprint, String)>,
    /// Since when every reload has failed.
    failing_since: Option<Instant>,
    checked_at: Instant,
    expiry: ExpiryTracker,
    /// Where a node keeps the history of its secrets.
    history_file: Option<PathBuf>,
}

#[derive(Clone)]
struct Files {
    source: Source,
    /// With a secret, all three are its file, or the name by which messages refer to it.
    certificate: PathBuf,
    key: PathBuf,
    authorities: PathBuf,
    /// The DNS name that every node's certificate must contain.
    node_name: Option<ServerName<'static>>,
    revocation_list: Option<PathBuf>,
    /// Client certificates that state no rights are rejected.
    requires_rights: bool,
    /// Further names for the certificate that is issued from a secret.
    hosts: Vec<String>,
    member_hosts: MemberHosts,
    /// The certificate need not be fit for a node.
    is_for_browsers: bool,
}

#[derive(Clone)]
enum Source {
    Pem,
    SecretFile,
    Secret(Secret),
}

/// The inode and ctime of each file, or `None` if it is missing. Size and mtime are not enough, because packages and
/// container images can give a new file the same ones as the old.
type Fingerprint = [Option<(u64, i64, i64)>; 4];

/// The parsed files.
struct Loaded {
    credentials: Credentials,
    server: Servers,
    server_with_optional_certificate: Servers,
    client: Arc<ClientConfig>,
    verifier: Arc<Verifier>,
    trust: Arc<Trust>,
    /// When the certificate expires, and the CAs too if they are in a separate file.
    expiries: Vec<Expiry>,
    /// Why our own CAs reject this certificate as a node certificate, if they do.
    rejection: Option<String>,
    /// Our own certificate has been revoked. That does not prevent a reload: the rest of the list must take effect.
    is_revoked: bool,
}

/// Why the certificates cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsError(pub(crate) String);

impl TlsConfig {
    /// Loads three PEM files: the certificate followed by any intermediates, its private key, and the CA certificates.
    /// A self-signed certificate is its own CA, so the same file may be given for both.
    ///
    /// # Errors
    /// A file cannot be read or has no valid content, or the key does not match the certificate.
    pub fn from_pem(
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        authorities: impl Into<PathBuf>,
    ) -> Result<TlsConfig, TlsError> {
        // The files are read again later, when the program may have changed its working directory.
        let paths = [
            anchored(&certificate.into()),
            anchored(&key.into()),
            anchored(&authorities.into()),
        ];
        TlsConfig::load(Files::new(Source::Pem, paths))
    }

    /// Loads a certificate that is only shown to browsers, so that any other may replace it.
    ///
    /// # Errors
    /// As [`TlsConfig::from_pem`].
    #[doc(hidden)]
    pub fn for_browsers(certificate: &Path, key: &Path) -> Result<TlsConfig, TlsError> {
        TlsConfig::load(Files {
            is_for_browsers: true,
            ..Files::new(Source::Pem, [certificate, key, certificate].map(anchored))
        })
    }

    /// Uses the secret that all nodes of a cluster share, as `dq-server secret` writes it. Its holder has all rights.
    /// During a rotation, pass the new secret, a line break and the old one.
    ///
    /// # Errors
    /// The value is not 64 random hexadecimal digits.
    pub fn from_secret(secret: &str) -> Result<TlsConfig, TlsError> {
        TlsConfig::from_named_secret(secret, "the secret")
    }

    pub(crate) fn from_named_secret(secret: &str, name: &str) -> Result<TlsConfig, TlsError> {
        let source = Source::Secret(Secret::parse(secret, name.as_ref())?);
        TlsConfig::load(Files::new(source, [name; 3].map(PathBuf::from)))
    }

    /// Like [`TlsConfig::from_secret`], from a file that is reloaded when it changes. It may also be the file that
    /// `dq-server cert client` has issued to a client with limited rights.
    ///
    /// # Errors
    /// The file cannot be read, holds neither of these, or is open to all users. That is allowed for a container's
    /// read-only secret.
    pub fn from_secret_file(file: impl Into<PathBuf>) -> Result<TlsConfig, TlsError> {
        let file = anchored(&file.into());
        TlsConfig::load(Files::new(
            Source::SecretFile,
            [(); 3].map(|()| file.clone()),
        ))
    }

    /// Returns whether the credentials come from a secret.
    #[doc(hidden)]
    pub fn is_from_secret(&self) -> bool {
        !matches!(self.0.files.source, Source::Pem)
    }

    /// Adds host names and IP addresses to the certificate that is issued from a secret, for clients that check them.
    ///
    /// # Errors
    /// One is invalid, or the file has changed and cannot be used.
    #[doc(hidden)]
    pub fn for_hosts(&self, hosts: Vec<String>) -> Result<TlsConfig, TlsError> {
        TlsConfig::load(Files {
            hosts,
            ..self.0.files.clone()
        })
    }

    /// Admits certificates that state no rights if they are for the host of one of these addresses.
    #[doc(hidden)]
    pub fn admit_members<'a>(&self, addresses: impl IntoIterator<Item = &'a str>) {
        let hosts = addresses.into_iter().map(crate::session::host).map(|host| {
            (host.parse::<IpAddr>()).map_or_else(
                |_| host.trim_end_matches('.').to_ascii_lowercase(),
                |it| it.to_string(),
            )
        });
        dq_os::lock(&self.0.files.member_hosts).extend(hosts);
    }

    /// Keeps the order in which the secrets have arrived in this file, so that it outlasts a restart.
    #[doc(hidden)]
    pub fn keep_history_in(&self, file: PathBuf) {
        if !self.is_from_secret() {
            return;
        }
        let (files, mut state) = (&self.0.files, dq_os::lock(&self.0.state));
        // If either file is unreadable, the order of the lines stands.
        let history = Rotation::decode(&fs::read_to_string(&file).unwrap_or_default());
        if state.loaded.credentials.trusted.len() > 1
            && let Ok(loaded) = files.load(Some(&state.loaded), &history)
            && loaded.rejection.is_none()
        {
            state.install(files, loaded);
        }
        state.history_file = Some(file);
        state.save_history();
    }

    /// Allows connections without TLS too, while a cluster turns it on. Methods that reload the files undo this.
    #[doc(hidden)]
    #[must_use]
    pub fn allow_plain(self, is_allowed: bool) -> TlsConfig {
        TlsConfig(self.0, if is_allowed { Plain::Allowed } else { self.1 })
    }

    /// Returns whether [`TlsConfig::allow_plain`] is in effect.
    #[doc(hidden)]
    pub fn allows_plain(&self) -> bool {
        self.1 == Plain::Allowed
    }

    /// Requires node certificates to contain this DNS name, as checked for each peer and by
    /// [`TlsConfig::check_node`]. Use it with CAs that allow every certificate to act as a server.
    ///
    /// # Errors
    /// `name` is not a DNS name, or the files have changed and cannot be used.
    pub fn node_name(&self, name: &str) -> Result<TlsConfig, TlsError> {
        let dns_name = DnsName::try_from(name.to_owned())
            .map_err(|error| TlsError(format!("invalid node name {name:?}: {error}")))?;
        TlsConfig::load(Files {
            node_name: Some(ServerName::DnsName(dns_name)),
            ..self.0.files.clone()
        })
    }

    /// Rejects the certificates that are listed in this file, which holds one or more certificate revocation lists
    /// (CRLs) in PEM, or one in DER. It is reloaded like the other files. A list does not expire.
    ///
    /// # Errors
    /// The file cannot be read, or a list is malformed or not signed by a trusted CA.
    pub fn revocation_list(&self, file: impl Into<PathBuf>) -> Result<TlsConfig, TlsError> {
        TlsConfig::load(Files {
            revocation_list: Some(anchored(&file.into())),
            ..self.0.files.clone()
        })
    }

    /// Rejects client certificates that state no rights. By default they have all rights if they name this cluster.
    ///
    /// Node certificates state none either. They are recognised by the [node name](TlsConfig::node_name), if one is
    /// set. Otherwise they must name a host, and list `serverAuth` as a usage if our own certificate does.
    ///
    /// # Errors
    /// The files have changed and cannot be used.
    pub fn require_rights(&self) -> Result<TlsConfig, TlsError> {
        TlsConfig::load(Files {
            requires_rights: true,
            ..self.0.files.clone()
        })
    }

    /// Returns the rights that the own certificate states: all if it states none, and none if they are malformed.
    #[doc(hidden)]
    pub fn rights(&self) -> Rights {
        match peer::stated_rights(&self.loaded().credentials.chain[0]) {
            Ok(stated) => stated.unwrap_or_else(Rights::all),
            Err(_) => Rights::none(),
        }
    }

    fn load(files: Files) -> Result<TlsConfig, TlsError> {
        // Take the fingerprint first, so that a change during loading is noticed at the next check.
        let fingerprint = files.fingerprint();
        let loaded = Arc::new(files.load(None, &Rotation::default())?);
        let state = State {
            expiry: ExpiryTracker::new(loaded.expiries.clone()),
            loaded,
            fingerprint,
            refused: None,
            failing_since: None,
            checked_at: Instant::now(),
            history_file: None,
        };
        let state = Mutex::new(state);
        Ok(TlsConfig(Arc::new(Shared { files, state }), Plain::Refused))
    }

    /// Checks that other nodes with the same CAs would accept this as a node certificate, which must be valid for both
    /// servers and clients. Once this has succeeded, reloaded files must pass the same check.
    ///
    /// # Errors
    /// The certificate is from another CA, has expired or been revoked, lacks the required usage, or states rights.
    #[doc(hidden)]
    pub fn check_node(&self) -> Result<(), TlsError> {
        let loaded = self.loaded();
        if self.0.files.requires_rights && !loaded.verifier.can_identify_nodes() {
            log::warn!(
                "{} has no extendedKeyUsage, so a client certificate like it counts as a node's and needs no rights: \
                 set --tls-node-name (TlsConfig::node_name) to a name that only nodes have",
                self.0.files.certificate.display()
            );
        }
        match &loaded.rejection {
            None if loaded.is_revoked => Err(self.0.files.rejection_error("it has been revoked")),
            None => Ok(()),
            Some(why) => Err(self.0.files.rejection_error(why)),
        }
    }

    /// Checks that one of the trusted CAs has issued our own certificate, and that a client may use it now.
    ///
    /// # Errors
    /// The certificate is from another CA, has expired, or lacks the required usage.
    #[doc(hidden)]
    pub fn check_client(&self) -> Result<(), TlsError> {
        let loaded = self.loaded();
        let (verifier, chain) = (&loaded.verifier, &loaded.credentials.chain);
        verifier
            .check_client_chain(&chain[0], &chain[1..], UnixTime::now())
            .map_err(|error| at(&self.0.files.certificate, &explain(&error)))
    }

    /// Checks that the peer of an established connection is a node: its certificate allows server authentication and
    /// contains the [node name](TlsConfig::node_name), if one is set.
    ///
    /// # Errors
    /// The certificate is for clients only, or lacks the name.
    #[doc(hidden)]
    pub fn check_peer_node(&self, connection: &CommonState) -> Result<(), TlsError> {
        let chain = connection.peer_certificates().unwrap_or_default();
        self.verifier()
            .check_node(chain, UnixTime::now())
            .map_err(|error| TlsError(format!("not a node: {}", explain(&error))))
    }

    /// Returns the configuration for accepting connections.
    #[doc(hidden)]
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.loaded().server.with_all_groups)
    }

    /// Like [`TlsConfig::server`], but clients may connect without a certificate. One that is presented must be valid.
    #[doc(hidden)]
    pub fn server_with_optional_certificate(&self) -> Arc<ServerConfig> {
        Arc::clone(
            &self
                .loaded()
                .server_with_optional_certificate
                .with_all_groups,
        )
    }

    /// Like [`TlsConfig::server`] or [`TlsConfig::server_with_optional_certificate`], but takes the key exchange group
    /// that this client prefers, which saves a round trip. An [`Acceptor`](crate::Acceptor) reads `hello` from the client.
    #[doc(hidden)]
    pub fn server_for(
        &self,
        hello: &ClientHello<'_>,
        needs_certificate: bool,
    ) -> Arc<ServerConfig> {
        let loaded = self.loaded();
        if needs_certificate {
            loaded.server.for_client(hello)
        } else {
            loaded.server_with_optional_certificate.for_client(hello)
        }
    }

    /// Returns the peer of an established connection, or `None` if it presented no certificate.
    ///
    /// # Errors
    /// Its certificate has been revoked, or its CA removed, since the handshake began.
    #[doc(hidden)]
    pub fn peer(&self, connection: &CommonState) -> Result<Option<Peer>, TlsError> {
        let Some(chain @ [own, ..]) = connection.peer_certificates() else {
            return Ok(None);
        };
        let (verifier, name) = (self.verifier(), peer::name(own));
        let since = UnixTime::now();
        let trust = self.trust();
        if trust.withdraws_chain(chain, since) {
            let why = format!("the certificate of {name:?} has been revoked");
            return Err(TlsError(why));
        }
        let is_member_only = trust.excludes_as_client(chain, since);
        let rights = if is_member_only {
            Rights::none()
        } else {
            peer::stated_rights(own)?.unwrap_or_else(Rights::all)
        };
        Ok(Some(Peer {
            name: name.into(),
            rights: Arc::new(rights),
            is_member_only,
            is_node: verifier.check_node(chain, since).is_ok(),
            chain: chain.into(),
            since,
        }))
    }

    /// Returns whether a client's certificate has been revoked, or its CA or secret no longer admits clients.
    #[doc(hidden)]
    pub fn is_revoked(&self, peer: &Peer) -> bool {
        let (trust, chain) = (self.trust(), &peer.chain);
        trust.withdraws_chain(chain, peer.since) || trust.excludes_as_client(chain, peer.since)
    }

    /// Returns whom the current files admit. Each reload creates a new value.
    #[doc(hidden)]
    pub fn trust(&self) -> Arc<Trust> {
        Arc::clone(&self.loaded().trust)
    }

    /// Returns the configuration for opening connections.
    #[doc(hidden)]
    pub fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.loaded().client)
    }

    /// Reloads the files now, whether or not they have changed. Logs that they are in use, or why the old ones were
    /// kept.
    pub fn reload(&self) {
        let mut state = dq_os::lock(&self.0.state);
        let fingerprint = self.0.files.fingerprint();
        state.refused = None;
        state.read(&self.0.files, fingerprint);
        state.checked_at = Instant::now();
    }

    pub(crate) fn verifier(&self) -> Arc<Verifier> {
        Arc::clone(&self.loaded().verifier)
    }

    /// Returns when the certificates in each file expire.
    ///
    /// Warnings are logged 30 days, 7 days and one day in advance, provided that this is called or connections are
    /// made.
    #[doc(hidden)]
    pub fn expiries(&self) -> Vec<Expiry> {
        self.state().expiry.expiries()
    }

    /// Returns why the files that are there now are not in use, if they are not.
    #[doc(hidden)]
    pub fn reload_failure(&self) -> Option<String> {
        self.state().refused.as_ref().map(|(_, why)| why.clone())
    }

    /// Returns whether the secrets have failed to reload for so long that an operator has to act.
    #[doc(hidden)]
    pub fn is_reload_overdue(&self) -> bool {
        self.state().is_overdue()
    }

    /// Returns whether clients therefore need the first secret.
    #[doc(hidden)]
    pub fn is_closed_to_old_secrets(&self) -> bool {
        self.loaded().credentials.rotation.is_closed
    }

    /// Returns the most recent valid content of the files.
    fn loaded(&self) -> Arc<Loaded> {
        Arc::clone(&self.state().loaded)
    }

    /// Locks the state, first checking the files if a check is due.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = dq_os::lock(&self.0.state);
        if state.checked_at.elapsed() >= CHECK_INTERVAL {
            let fingerprint = self.0.files.fingerprint();
            // After a failure, such as that of a directory, the file itself may be unchanged.
            if fingerprint != state.fingerprint || state.loaded.credentials.rotation.is_closed {
                state.read(&self.0.files, fingerprint);
            } else {
                (state.refused, state.failing_since) = (None, None);
            }
            for warning in state.expiry.warnings(SystemTime::now()) {
                log::warn!("{warning}");
            }
            state.checked_at = Instant::now();
        }
        state
    }
}

impl State {
    fn read(&mut self, files: &Files, fingerprint: Fingerprint) {
        let previous = &*self.loaded;
        let usable = files
            .load(Some(previous), &previous.credentials.rotation)
            .and_then(|new| match &new.rejection {
                Some(why) if self.loaded.rejection.is_none() && !files.is_for_browsers => {
                    Err(files.rejection_error(why))
                }
                _ => Ok(new),
            });
        match usable {
            Ok(loaded) => {
                log::info!("{}: read again", files.certificate.display());
                self.expiry = ExpiryTracker::new(loaded.expiries.clone());
                self.install(files, loaded);
                self.save_history();
                self.fingerprint = fingerprint;
                (self.refused, self.failing_since) = (None, None);
            }
            Err(error) => {
                if self.refused.as_ref().is_none_or(|it| it.0 != fingerprint) {
                    log::warn!(
                        "cannot use the new certificates, the old ones stay in use: {error}"
                    );
                    self.read_revocations(files);
                }
                self.refused = Some((fingerprint, error.to_string()));
                self.failing_since.get_or_insert_with(Instant::now);
                if self.is_overdue() {
                    self.close_to_old_secrets(files);
                }
            }
        }
    }

    /// The file is not synced, since this may run on the event loop, and its loss only brings back the order of the lines.
    fn save_history(&self) {
        let history = self.loaded.credentials.rotation.encode();
        if let Some(file) = &self.history_file
            && !fs::read_to_string(file).is_ok_and(|it| it == history)
            && let Err(error) = fs::write(file, history)
        {
            log::warn!("cannot write {}: {error}", file.display());
        }
    }

    fn is_overdue(&self) -> bool {
        let has_secrets = !self.loaded.credentials.rotation.by_age.is_empty();
        has_secrets && (self.failing_since).is_some_and(|it| it.elapsed() >= RELOAD_GRACE)
    }

    /// Admits clients only with the first secret, if that is known to be the new one. The file was probably meant to withdraw the others.
    fn close_to_old_secrets(&mut self, files: &Files) {
        let Credentials {
            trusted, rotation, ..
        } = &self.loaded.credentials;
        if rotation.is_closed || trusted.len() == 1 || !rotation.is_first_new {
            return;
        }
        let mut credentials = self.loaded.credentials.clone();
        credentials.rotation.is_closed = true;
        match files.build(credentials, Some(&self.loaded)) {
            Ok(closed) => {
                let file = files.certificate.display();
                log::error!(
                    "{file} is still unusable, so clients are admitted only with its first secret"
                );
                self.install(files, closed);
            }
            Err(error) => log::error!("cannot withdraw the old secrets: {error}"),
        }
    }

    /// Applies the revocation list to the old certificates, so that a failed renewal does not delay a revocation.
    fn read_revocations(&mut self, files: &Files) {
        let (path, previous) = (files.list_path(), &*self.loaded);
        match files.build(previous.credentials.clone(), Some(previous)) {
            Ok(new) if new.verifier.revocations == previous.verifier.revocations => {}
            Ok(mut new) => {
                log::info!("{}: read again", path.display());
                // Our certificate may have expired meanwhile, which must not lower the bar for its replacement.
                new.rejection.clone_from(&previous.rejection);
                self.install(files, new);
            }
            Err(error) => log::warn!("the previous revocation list stays in use: {error}"),
        }
    }

    fn install(&mut self, files: &Files, new: Loaded) {
        if new.is_revoked {
            let file = files.certificate.display();
            log::error!("{file}: the certificate has been revoked: replace the file");
        }
        let previous = &self.loaded.verifier.revocations;
        previous.warn_of_dropped(&new.verifier.revocations, files.list_path());
        self.loaded = Arc::new(new);
    }
}

impl Files {
    fn new(source: Source, [certificate, key, authorities]: [PathBuf; 3]) -> Files {
        Files {
            source,
            certificate,
            key,
            authorities,
            node_name: None,
            revocation_list: None,
            requires_rights: false,
            hosts: Vec::new(),
            member_hosts: MemberHosts::default(),
            is_for_browsers: false,
        }
    }

    /// Returns the file that messages about revocations name.
    fn list_path(&self) -> &Path {
        self.revocation_list.as_ref().unwrap_or(&self.authorities)
    }

    fn fingerprint(&self) -> Fingerprint {
        let [certificate, key, authorities] =
            [&self.certificate, &self.key, &self.authorities].map(Some);
        [certificate, key, authorities, self.revocation_list.as_ref()].map(|path| {
            let file = path?.metadata().ok()?;
            Some((file.ino(), file.ctime(), file.ctime_nsec()))
        })
    }

    fn rejection_error(&self, why: &str) -> TlsError {
        if matches!(self.source, Source::SecretFile) {
            let why = "this file was issued to a client: give a node the cluster's secret with --secret-file";
            return at(&self.certificate, &why);
        }
        TlsError(format!(
            "{}: not accepted as a node certificate by the authorities in {}: {why}",
            self.certificate.display(),
            self.authorities.display()
        ))
    }

    /// Reads the revocation lists. At a reload, a broken one is replaced by the previous one, so that it does not keep a
    /// removed CA trusted. CAs that were added meanwhile are taken out of `trusted`, since their revocations are unknown.
    fn revocations(
        &self,
        trusted: &mut Vec<CertificateDer<'static>>,
        chain: &[CertificateDer<'static>],
        previous: Option<&Loaded>,
    ) -> Result<Revocations, TlsError> {
        // A list may also come from the intermediate CA that issued our own certificate.
        let issuers = [&trusted[..], &chain[1..]].concat();
        let mut found = match self.source {
            Source::Pem => Revocations::beside_authorities(&self.authorities, &issuers),
            _ => Ok(Revocations::default()),
        };
        if let Some(path) = &self.revocation_list {
            found = found.and_then(|it| Ok(it.union(Revocations::load(path, &issuers)?)));
        }
        found.or_else(|error| {
            let previous = &previous.ok_or_else(|| error.clone())?.verifier;
            log::warn!(
                "the previous revocation list stays in use, and a restart would fail: {error}"
            );
            let is_known = |ca: &CertificateDer<'static>| previous.trusted.contains(ca);
            // If all CAs were replaced, the list is just left over from the old ones.
            if trusted.iter().any(is_known) {
                trusted.retain(is_known);
            }
            Ok(Revocations::clone(&previous.revocations))
        })
    }

    fn load(&self, previous: Option<&Loaded>, rotation: &Rotation) -> Result<Loaded, TlsError> {
        let paths = [&self.certificate, &self.key, &self.authorities].map(PathBuf::as_path);
        let read_pem = || Credentials::read(paths);
        let credentials = match &self.source {
            Source::Pem => read_pem(),
            Source::Secret(secret) => secret.credentials(&self.hosts, rotation),
            Source::SecretFile => match Content::read(paths[0], previous.is_some())? {
                Content::Secret(secret) => secret.credentials(&self.hosts, rotation),
                Content::Issued => read_pem(),
            },
        }?;
        self.build(credentials, previous)
    }

    /// Combines credentials with the revocation list in its file.
    fn build(
        &self,
        mut credentials: Credentials,
        previous: Option<&Loaded>,
    ) -> Result<Loaded, TlsError> {
        let revocations =
            self.revocations(&mut credentials.trusted, &credentials.chain, previous)?;
        let Credentials {
            chain,
            key,
            mut trusted,
            ..
        } = credentials.clone();
        let listed = trusted.len();
        // A peer need not present an intermediate CA that is trusted directly.
        trusted
            .retain(|ca| *ca == chain[0] || !revocations.includes_chain(std::slice::from_ref(ca)));
        let has_revoked_ca = trusted.len() < listed;
        let mut expiries = vec![(&self.certificate, &chain)];
        if self.authorities != self.certificate {
            expiries.push((&self.authorities, &trusted));
        }
        let expiries = expiries.into_iter();
        let expiries = expiries.filter_map(|(file, certificates)| Expiry::of(file, certificates));
        let expiries = expiries.collect();
        let certificate_error = |error| at(&self.certificate, &explain(&error));
        let authorities_error = |error| at(&self.authorities, &explain(&error));

        let mut roots = RootCertStore::empty();
        for authority in &trusted {
            roots.add(authority.clone()).map_err(authorities_error)?;
        }
        let provider = Arc::new(crate::provider());
        // rustls gives the same error whatever is wrong with the key.
        provider
            .key_provider
            .load_private_key(key.clone_key())
            .map_err(|_| {
                let why =
                    format!("the private key is unsupported or corrupt: use {SUPPORTED_KEYS}");
                at(&self.key, &why)
            })?;
        let mut is_revoked = revocations.includes_chain(&chain);
        let mut verifier = Verifier::new(roots, trusted, &chain, self.node_name.clone(), &provider)
            .map_err(|error| at(&self.certificate, &error))?;
        peer::stated_rights(&chain[0]).map_err(|error| at(&self.certificate, &error))?;
        if credentials.rotation.is_closed {
            let (first, mut roots) = (credentials.trusted[0].clone(), RootCertStore::empty());
            roots.add(first.clone()).map_err(authorities_error)?;
            let strict = Verifier::new(roots, vec![first], &chain, None, &provider);
            let strict = strict.map_err(|error| at(&self.certificate, &error))?;
            verifier.for_clients = Some(Trust::only(Arc::new(strict)));
        }
        verifier.revocations = Arc::new(revocations);
        verifier.requires_rights = self.requires_rights;
        verifier.member_hosts = Arc::clone(&self.member_hosts);
        let verifier = Arc::new(verifier);
        let mut rejection = verifier
            .check_own(&chain, UnixTime::now())
            .err()
            .map(|error| explain(&error));
        // Our own issuer may be the revoked one, and the rest of the list must still take effect.
        let was_accepted = previous.is_some_and(|it| {
            it.is_revoked || it.verifier.check_own(&chain, UnixTime::now()).is_ok()
        });
        is_revoked |= has_revoked_ca && was_accepted && rejection.take().is_some();

        let server = |clients: Arc<dyn ClientCertVerifier>| {
            Servers::new(&provider, |provider| {
                let mut server = ServerConfig::builder_with_provider(Arc::new(provider))
                    .with_safe_default_protocol_versions()?
                    .with_client_cert_verifier(Arc::clone(&clients))
                    .with_single_cert(chain.clone(), key.clone_key())?;
                server.session_storage = Arc::new(NoServerSessionStorage {});
                server.send_tls13_tickets = 0;
                Ok(server)
            })
            .map_err(certificate_error)
        };
        let optional = OptionalCertificate {
            verifier: Arc::clone(&verifier),
        };
        let server_with_optional_certificate = server(Arc::new(optional) as _)?;
        let server = server(Arc::clone(&verifier) as _)?;
        let mut client = ClientConfig::builder_with_provider(provider as Arc<CryptoProvider>)
            .with_safe_default_protocol_versions()
            .map_err(certificate_error)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&verifier) as _)
            .with_client_auth_cert(chain, key.clone_key())
            .map_err(certificate_error)?;
        client.resumption = Resumption::disabled();
        Ok(Loaded {
            credentials,
            expiries,
            server,
            server_with_optional_certificate,
            client: Arc::new(client),
            trust: Arc::new(Trust::new(
                Arc::clone(&verifier),
                previous.map(|it| (&*it.trust, &it.credentials.chain[0])),
            )),
            verifier,
            rejection,
            is_revoked,
        })
    }
}

pub(crate) fn at(path: &Path, what: &dyn fmt::Display) -> TlsError {
    TlsError(format!("{}: {what}", path.display()))
}

impl fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files = &self.0.files;
        f.debug_struct("TlsConfig")
            .field("certificate", &files.certificate)
            .field("key", &files.key)
            .field("authorities", &files.authorities)
            .field("node_name", &files.node_name)
            .field("revocation_list", &files.revocation_list)
            .field("requires_rights", &files.requires_rights)
            .field("plain", &self.1)
            .finish()
    }
}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TlsError {}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs::File;
    use std::thread;

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    /// Replaces the certificate and key with new ones of the same size, valid from `valid_from`, with mtime `changed`.
    pub(crate) fn renew(dir: &Path, valid_from: SystemTime, changed: SystemTime) {
        let mut params = CertificateParams::new(vec!["a.example".to_owned()]).expect("a name");
        let since_1970 = valid_from.duration_since(SystemTime::UNIX_EPOCH);
        params.not_before = date_time_ymd(1970, 1, 1) + since_1970.expect("after 1970");
        let key = KeyPair::generate().expect("a key can be made");
        let certificate = params.self_signed(&key).expect("it signs").pem();
        for (name, pem) in [("cert", certificate), ("key", key.serialize_pem())] {
            let new = dir.join("new");
            fs::write(&new, format!("{pem:\n<2000}")).expect("written");
            let file = File::options().write(true).open(&new).expect("opened");
            file.set_modified(changed).expect("its time is set");
            fs::rename(new, dir.join(name)).expect("renamed");
        }
    }

    pub(crate) fn load(dir: &Path) -> TlsConfig {
        let [cert, key] = ["cert", "key"].map(|name| dir.join(name));
        let tls = TlsConfig::from_pem(&cert, key, &cert).expect("they are good");
        tls.check_node().expect("a node's");
        tls
    }

    #[track_caller]
    fn wait_for_reload(tls: &TlsConfig, old: &Arc<ServerConfig>) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while Arc::ptr_eq(old, &tls.server()) {
            assert!(
                Instant::now() < deadline,
                "the old certificate stays in use"
            );
            thread::sleep(Duration::from_millis(50));
        }
    }

    #[test]
    fn reload_detects_file_with_same_size_and_mtime() {
        // Reproducible builds of images and packages give every file the same date.
        let dir = tempfile::tempdir().expect("a directory");
        let date = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
        renew(dir.path(), date, date);
        let tls = load(dir.path());
        let old = tls.server();
        renew(dir.path(), date, date);
        wait_for_reload(&tls, &old);
    }

    #[test]
    fn renewal_of_a_shared_certificate_closes_no_connection() {
        let dir = tempfile::tempdir().expect("a directory");
        let now = SystemTime::now();
        renew(dir.path(), now - Duration::from_secs(60), now);
        let tls = load(dir.path());
        let (old, before) = (tls.loaded().credentials.chain.clone(), tls.verifier());
        renew(dir.path(), now - Duration::from_secs(60), now);
        tls.reload();
        let new = tls.loaded();
        assert_ne!(new.credentials.chain, old);
        assert!(new.verifier.has_cas_of(&before));
        assert!(
            !new.trust
                .withdraws_chain(&old, rustls::pki_types::UnixTime::now())
        );
    }

    #[test]
    fn history_of_the_secrets_outlasts_a_restart() {
        let [new, old] = [(); 2].map(|()| Secret::generate().expect("random"));
        let dir = tempfile::tempdir().expect("a directory");
        let start = |secrets: &str| {
            let tls = TlsConfig::from_secret(secrets).expect("valid");
            tls.keep_history_in(dir.path().join("history"));
            tls.loaded().credentials.rotation.clone()
        };
        let before = start(&old).by_age;
        let appended = start(&format!("{old} {new}"));
        assert_eq!(
            (&appended.by_age[0], appended.is_first_new),
            (&before[0], false)
        );
        let swapped = start(&format!("{new} {old}"));
        assert_eq!(
            (swapped.by_age, swapped.is_first_new),
            (appended.by_age, true)
        );
    }

    #[test]
    fn unusable_file_closes_to_old_secrets_only_after_a_seen_addition() {
        let [new, old] = [(); 2].map(|()| Secret::generate().expect("random"));
        let (above, below) = (format!("{new} {old}"), format!("{old} {new}"));
        for (versions, closes) in [
            (&[&old, &above][..], true),
            (&[&old, &below, &above], true),
            (&[&old, &above, &above], true),
            (&[&above], false),
            (&[&below, &above], false),
            (&[&old, &below], false),
            (&[&old, &new], false),
        ] {
            let file = tempfile::NamedTempFile::new().expect("a file");
            fs::write(&file, versions[0]).expect("written");
            let tls = TlsConfig::from_secret_file(file.path()).expect("valid");
            let change = |text: &str| {
                fs::write(&file, text).expect("written");
                tls.reload();
                (tls.is_reload_overdue(), tls.is_closed_to_old_secrets())
            };
            for text in versions[1..]
                .iter()
                .map(|it| it.as_str())
                .chain(["cut off"])
            {
                assert_eq!(change(text), (false, false));
            }
            tls.state().failing_since = Instant::now().checked_sub(RELOAD_GRACE);
            assert_eq!(change("still cut off"), (true, closes));
            assert_eq!(change(&above), (false, false));
        }
    }

    #[test]
    fn old_secret_is_admitted_again_once_the_unchanged_file_is_back() {
        let [new, old] = [(); 2].map(|()| Secret::generate().expect("random"));
        let dir = tempfile::tempdir().expect("a directory");
        let (there, away) = (dir.path().join("there"), dir.path().join("away"));
        fs::create_dir(&there).expect("created");
        let file = tempfile::NamedTempFile::new_in(&there).expect("a file");
        fs::write(&file, &old).expect("written");
        let tls = TlsConfig::from_secret_file(file.path()).expect("valid");
        fs::write(&file, format!("{new} {old}")).expect("written");
        tls.reload();
        fs::rename(&there, &away).expect("moved");
        tls.state().failing_since = Instant::now().checked_sub(RELOAD_GRACE);
        tls.reload();
        let closed = tls.server();
        assert!(tls.is_closed_to_old_secrets());
        fs::rename(&away, &there).expect("moved back");
        wait_for_reload(&tls, &closed);
        assert!(!tls.is_closed_to_old_secrets() && !tls.is_reload_overdue());
    }

    #[test]
    fn certificate_for_browsers_is_replaced_by_one_that_no_node_could_use() {
        let dir = tempfile::tempdir().expect("a directory");
        let (now, [cert, key]) = (
            SystemTime::now(),
            ["cert", "key"].map(|it| dir.path().join(it)),
        );
        renew(dir.path(), now - Duration::from_secs(60), now);
        let tls = TlsConfig::for_browsers(&cert, &key).expect("valid");
        let mut params = CertificateParams::new(vec!["a.example".to_owned()]).expect("a name");
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        let new_key = KeyPair::generate().expect("a key can be made");
        let new = params.self_signed(&new_key).expect("it signs");
        fs::write(cert, new.pem()).expect("written");
        fs::write(key, new_key.serialize_pem()).expect("written");
        tls.reload();
        assert_eq!(tls.loaded().credentials.chain, [new.der().clone()]);
    }

    #[test]
    fn reload_retries_certificate_that_is_not_yet_valid() {
        // The CA's clock may be ahead of ours.
        let dir = tempfile::tempdir().expect("a directory");
        let now = SystemTime::now();
        renew(dir.path(), now - Duration::from_secs(60), now);
        let tls = load(dir.path());
        let old = tls.server();
        renew(dir.path(), SystemTime::now() + Duration::from_secs(3), now);
        tls.reload();
        assert!(Arc::ptr_eq(&old, &tls.server()), "it is not valid yet");
        wait_for_reload(&tls, &old);
    }
}
