//! `dq-server cert`: creates a CA and certificates for nodes and clients, and revokes them.
//!
//! Every certificate has the same first DNS name, which clients accept for any host (see `dq_tls`), so a node can move
//! without a new certificate. A client certificate cannot be used by a node.
//!
//! Signing requests for other CAs are not supported.

use std::env;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use dq_client::{Right, Rights};
use dq_server::TlsConfig;
use dq_tls::Secret;
use jiff::{Timestamp, ToSpan, civil::Date, tz::TimeZone};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};

use crate::Result;
use crate::files::at;

mod revoke;

/// The subject of every CA. Certificates name it as their issuer, so it has to be known without parsing ca.crt.
const AUTHORITY: &str = "dq authority";

#[derive(Debug, Subcommand)]
pub(crate) enum Cert {
    /// Create a CA, which signs the certificates of nodes and clients: ca.crt and ca.key.
    ///
    /// Each node and client needs ca.crt. Keep ca.key on a machine that runs no node.
    Ca(Authority),
    /// Create the certificate and key of a node: NAME.crt and NAME.key.
    Node(Leaf),
    /// Create the certificate and key of a client, with the given rights: NAME.crt and NAME.key.
    ///
    /// With a secret, create the single file NAME.pem, which the client passes as --secret-file.
    Client(Client),
    /// Revoke certificates: add them to the revocation list in ca.crt.
    ///
    /// Copy that file to every node and client. The list is also written to ca.crl, for --tls-crl.
    Revoke(revoke::Revoke),
}

#[derive(Debug, Args)]
pub(crate) struct Authority {
    /// Directory to write the files to.
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
    /// Days until it expires.
    #[arg(long, value_name = "NUMBER", default_value_t = 3650, value_parser = clap::value_parser!(i32).range(1..=36_500))]
    days: i32,
}

#[derive(Debug, Args)]
pub(crate) struct Leaf {
    /// Base name of the files.
    name: String,
    /// The owner's host names and IP addresses, without ports. Clients other than dq's may check them.
    hosts: Vec<String>,
    /// First DNS name of every certificate in the cluster.
    #[arg(long, value_name = "NAME", default_value = "dq")]
    cluster: String,
    /// Directory that contains ca.crt and ca.key.
    #[arg(long, value_name = "DIR", default_value = ".")]
    ca: PathBuf,
    /// Directory to write the files to.
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
    /// Days until it expires. Default: 365, and with a secret, no limit.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i32).range(1..=36_500))]
    days: Option<i32>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rights").args(["read", "write", "admin"]).required(true).multiple(true))]
pub(crate) struct Client {
    #[command(flatten)]
    leaf: Leaf,
    /// File with the cluster's secret, to sign with in place of a CA. Default, if there is no ca.key: DQ_SECRET_FILE or DQ_SECRET.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ca", "cluster"])]
    secret_file: Option<PathBuf>,
    /// Allow reading these comma-separated databases, or * for all.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = database)]
    read: Vec<String>,
    /// Allow reading and writing these comma-separated databases, or * for all.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = database)]
    write: Vec<String>,
    /// Allow everything, including changing members, deleting and replacing databases, and cancelling other clients'
    /// statements.
    #[arg(long)]
    admin: bool,
}

impl Client {
    fn create(&self) -> Result<()> {
        let (leaf, usages) = (&self.leaf, [ExtendedKeyUsagePurpose::ClientAuth]);
        let Some(secret) = self.secret()? else {
            return leaf.create(&usages, &self.rights());
        };
        let mut params = leaf.parameters(&usages, &self.rights())?;
        if leaf.days.is_none() {
            // It ends with its secret.
            (params.not_before, params.not_after) =
                (date_time_ymd(1970, 1, 1), date_time_ymd(9999, 1, 1));
        }
        let path = Files::new(&leaf.out, &leaf.name).cert.with_extension("pem");
        super::secret::create_private(&path, &secret.issue(&params)?)
            .map_err(|error| not_created(&path, &error))?;
        let path = path.display();
        Ok(writeln!(
            io::stdout(),
            "created {path}: use it with --secret-file {path}"
        )?)
    }

    fn secret(&self) -> Result<Option<Secret>> {
        let has_authority = Files::new(&self.leaf.ca, "ca").key.exists();
        let variable = |name| env::var_os(name).filter(|_| !has_authority);
        let file = self.secret_file.clone().or_else(|| {
            variable("DQ_SECRET_FILE")
                .filter(|it| !it.is_empty())
                .map(PathBuf::from)
        });
        let secret = match (file, variable("DQ_SECRET")) {
            (Some(file), _) => Secret::read(&file),
            (None, Some(value)) => Secret::parse(&value.to_string_lossy(), "DQ_SECRET".as_ref()),
            (None, None) => return Ok(None),
        };
        Ok(Some(secret?))
    }

    fn rights(&self) -> Rights {
        let mut rights = if self.admin {
            Rights::all()
        } else {
            Rights::none()
        };
        for name in &self.read {
            rights = match name.as_str() {
                "*" => rights.with_read_all(),
                _ => rights.with(Right::Read(name.as_bytes())),
            };
        }
        for name in &self.write {
            rights = match name.as_str() {
                "*" => rights.with_write_all(),
                _ => rights.with(Right::Write(name.as_bytes())),
            };
        }
        rights
    }
}

/// Parses the argument of --read or --write. An empty one would give a certificate that states no rights.
fn database(name: &str) -> Result<String, &'static str> {
    match name.trim() {
        "" => Err("give the name of a database, or * for all"),
        name if name != "*" && name.contains('*') => {
            Err("patterns are not supported: * must stand alone")
        }
        name => Ok(name.to_owned()),
    }
}

impl Cert {
    pub(crate) fn run(&self) -> Result<()> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

        match self {
            Cert::Ca(authority) => authority.create(),
            // Nodes are clients of each other.
            Cert::Node(leaf) => leaf.create(&[ServerAuth, ClientAuth], &Rights::none()),
            Cert::Client(client) => client.create(),
            Cert::Revoke(revoke) => revoke.run(),
        }
    }
}

impl Authority {
    fn create(&self) -> Result<()> {
        let (mut params, key) = (authority(), new_key()?);
        set_validity(&mut params, self.days)?;
        let files = Files::new(&self.out, "ca");
        files.write(&params.self_signed(&key)?.pem(), &key.serialize_pem())?;
        files.tell("keep the key on a machine that runs no node")
    }
}

impl Leaf {
    fn parameters(
        &self,
        usages: &[ExtendedKeyUsagePurpose],
        rights: &Rights,
    ) -> Result<CertificateParams> {
        if self.name.is_empty() || self.name.contains('/') {
            bail!("{:?} is not a valid file name", self.name);
        }
        let mut names = vec![self.cluster.clone()];
        names.extend_from_slice(&self.hosts);
        for name in &names {
            check_host(name)?;
        }
        let mut params = CertificateParams::new(names)?;
        for uri in rights.uris() {
            params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        }
        params
            .distinguished_name
            .push(DnType::CommonName, &*self.name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages.to_vec();
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, self.days.unwrap_or(365))?;
        Ok(params)
    }

    fn create(&self, usages: &[ExtendedKeyUsagePurpose], rights: &Rights) -> Result<()> {
        let params = self.parameters(usages, rights)?;
        let ca = Files::new(&self.ca, "ca");
        let key = new_key()?;
        let certificate = params.signed_by(&key, &ca.issuer()?)?;
        let files = Files::new(&self.out, &self.name);
        files.write(&certificate.pem(), &key.serialize_pem())?;
        // ca.crt may belong to a different key, or have another subject than ours.
        let loaded = TlsConfig::from_pem(&files.cert, &files.key, &ca.cert);
        if let Err(error) = loaded.and_then(|tls| tls.check_client()) {
            files.remove();
            let (cert, key) = (ca.cert.display(), ca.key.display());
            bail!(
                "{cert} does not accept certificates signed with {key}: {error}; give --ca the files of one run of \
                 `dq-server cert ca`, or issue the certificate with your CA's own tools"
            );
        }
        let options = format!(
            "--tls-cert {} --tls-key {} --tls-ca {}",
            files.cert.display(),
            files.key.display(),
            ca.cert.display()
        );
        files.tell(&format!("use them with {options}"))
    }
}

/// Returns the CA's parameters, without its validity period.
fn authority() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, AUTHORITY);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Generates a key. rcgen's default curve depends on its version, and P-384 makes each handshake several times as costly.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Makes a certificate valid for this many days, starting yesterday to allow for clock skew.
fn set_validity(params: &mut CertificateParams, days: i32) -> Result<()> {
    let today = Timestamp::now().to_zoned_datetime(TimeZone::UTC).date();
    let midnight =
        |date: Date| date_time_ymd(date.year().into(), date.month() as u8, date.day() as u8);
    params.not_before = midnight(today.checked_sub(1.day())?);
    params.not_after = midnight(today.checked_add((days + 1).days())?);
    Ok(())
}

/// Rejects anything that is neither an IP address nor a DNS name.
fn check_host(host: &str) -> Result<(), String> {
    let is_letter = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '*');
    let is_name = !host.is_empty() && host.chars().all(is_letter);
    if !is_name && host.parse::<IpAddr>().is_err() {
        bail!("{host:?} is not a valid host: give a DNS name or an IP address, without a port");
    }
    Ok(())
}

fn not_created(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AlreadyExists => format!(
            "{} exists: move it, or choose another --out",
            path.display()
        ),
        _ => at(path, error),
    }
}

/// The files of a certificate.
struct Files {
    cert: PathBuf,
    key: PathBuf,
}

impl Files {
    fn new(directory: &Path, name: &str) -> Files {
        // Without "./", the paths can be copied from the output.
        let directory = directory.strip_prefix(".").unwrap_or(directory);
        Files {
            cert: directory.join(format!("{name}.crt")),
            key: directory.join(format!("{name}.key")),
        }
    }

    /// Reads the key of a CA.
    fn issuer(&self) -> Result<Issuer<'static, KeyPair>> {
        let text = fs::read_to_string(&self.key).map_err(|error| {
            let key = self.key.display();
            format!("{key}: {error}: give the CA's directory with --ca, or create one with `dq-server cert ca`")
        })?;
        let key = KeyPair::from_pem(&text);
        let key = key.map_err(|error| format!("{}: {error}", self.key.display()))?;
        Ok(Issuer::new(authority(), key))
    }

    /// Writes both files or neither, and never overwrites.
    fn write(&self, cert: &str, key: &str) -> Result<()> {
        let create = |path: &Path, mode| -> Result<File> {
            let file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(path);
            Ok(file.map_err(|error| not_created(path, &error))?)
        };
        let mut cert_file = create(&self.cert, 0o644)?;
        let written = create(&self.key, 0o600).map(|mut key_file| {
            key_file.write_all(key.as_bytes())?;
            cert_file.write_all(cert.as_bytes())
        });
        match written {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                self.remove();
                Err(at(&self.cert, &error).into())
            }
            Err(error) => {
                let _ = fs::remove_file(&self.cert);
                Err(error)
            }
        }
    }

    /// Deletes files that were just written.
    fn remove(&self) {
        let _ = fs::remove_file(&self.cert);
        let _ = fs::remove_file(&self.key);
    }

    fn tell(&self, next: &str) -> Result<()> {
        let (cert, key) = (self.cert.display(), self.key.display());
        writeln!(io::stdout(), "created {cert} and {key}: {next}")?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_p256() {
        let key = new_key().expect("a key can be made");
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }

    #[test]
    fn hosts_are_names_or_addresses() {
        for host in ["db1.example", "*.example", "10.0.0.1", "fd00::1", "dq"] {
            assert_eq!(check_host(host), Ok(()));
        }
        for host in ["", "10.0.0.1:9000", "[fd00::1]", "a b", "größe"] {
            assert!(check_host(host).is_err(), "{host}");
        }
    }
}
