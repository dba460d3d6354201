//! Certificates for tests, and connections that use them.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dq_tls::{Session, TlsConfig};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    date_time_ymd,
};

use crate::testutil::TIMEOUT;

/// A certificate authority (CA).
#[derive(Debug)]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// The PEM files of one TLS identity.
#[derive(Debug, Clone)]
pub struct Files {
    /// The certificate.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The trusted CA certificates.
    pub ca: PathBuf,
}

/// The defect of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// Nothing.
    None,
    /// Expired in 2001.
    Expired,
    /// Expires this long from now.
    ExpiresIn(Duration),
    ServersOnly,
    ClientsOnly,
}

impl Authority {
    /// Creates an authority.
    ///
    /// # Panics
    /// If no certificate can be made.
    pub fn new() -> Authority {
        let mut params = CertificateParams::new(Vec::new()).expect("no names are good names");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key can be made");
        let certificate = params.self_signed(&key).expect("it signs");
        Authority {
            pem: certificate.pem(),
            issuer: Issuer::new(params, key),
        }
    }

    /// Issues a certificate for these host names and IP addresses, and writes it to `dir` with its key and the CA
    /// certificate.
    ///
    /// # Panics
    /// If that fails.
    pub fn issue(&self, dir: &Path, names: &[&str], flaw: Flaw) -> Files {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let mut params = CertificateParams::new(names).expect("names");
        match flaw {
            Flaw::None => {}
            Flaw::Expired => params.not_after = date_time_ymd(2001, 1, 1),
            Flaw::ExpiresIn(left) => {
                let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
                let expiry = now.expect("it is after 1970") + left;
                params.not_after = date_time_ymd(1970, 1, 1) + expiry;
            }
            Flaw::ServersOnly => {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            }
            Flaw::ClientsOnly => {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            }
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key can be made");
        let certificate = params.signed_by(&key, &self.issuer).expect("it signs");
        Files::write(dir, &certificate.pem(), &key.serialize_pem(), &self.pem)
    }
}

impl Default for Authority {
    fn default() -> Authority {
        Authority::new()
    }
}

impl Files {
    /// Writes a self-signed certificate that is its own CA, like one from `openssl req -x509`.
    ///
    /// # Panics
    /// If that fails.
    pub fn self_signed(dir: &Path, name: &str, flaw: Flaw) -> Files {
        let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        if flaw == Flaw::Expired {
            params.not_after = date_time_ymd(2001, 1, 1);
        }
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key can be made");
        let pem = params.self_signed(&key).expect("it signs").pem();
        Files::write(dir, &pem, &key.serialize_pem(), &pem)
    }

    /// Writes what `cert client NAME` of 0.10.0 did without rights, with the CA of `cert ca` in `dir`.
    ///
    /// # Panics
    /// If that fails.
    pub fn issue_without_rights(dir: &Path, name: &str) {
        let named = |mut params: CertificateParams, name: &str| {
            params
                .distinguished_name
                .push(rcgen::DnType::CommonName, name);
            params
        };
        let signs = fs::read_to_string(dir.join("ca.key")).expect("there is a CA");
        let signs = KeyPair::from_pem(&signs).expect("a key");
        let issuer = Issuer::new(named(CertificateParams::default(), "dq authority"), signs);
        let mut params = named(
            CertificateParams::new(["dq".to_owned()]).expect("a name"),
            name,
        );
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key can be made");
        let certificate = params.signed_by(&key, &issuer).expect("it signs");
        fs::write(dir.join(format!("{name}.crt")), certificate.pem()).expect("written");
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).expect("written");
    }

    fn write(dir: &Path, cert: &str, key: &str, ca: &str) -> Files {
        fs::create_dir_all(dir).expect("a directory");
        let file = |name: &str, pem: &str| {
            let path = dir.join(name);
            fs::write(&path, pem).expect("written");
            path
        };
        Files {
            cert: file("cert.pem", cert),
            key: file("key.pem", key),
            ca: file("ca.pem", ca),
        }
    }

    /// Returns the command-line flags for these files.
    pub fn arguments(&self) -> Vec<String> {
        [
            ("--tls-cert", &self.cert),
            ("--tls-key", &self.key),
            ("--tls-ca", &self.ca),
        ]
        .into_iter()
        .flat_map(|(option, path)| [option.to_owned(), path.display().to_string()])
        .collect()
    }

    /// Returns the configuration for dq's libraries.
    ///
    /// # Panics
    /// If the files are invalid.
    pub fn config(&self) -> TlsConfig {
        TlsConfig::from_pem(&self.cert, &self.key, &self.ca).expect("the files are good")
    }

    /// Opens a connection with this certificate.
    ///
    /// # Errors
    /// No server listens there, or the handshake fails.
    pub fn connect(&self, address: &str) -> io::Result<Secured> {
        connect(&self.config(), address)
    }
}

pub(crate) fn connect(config: &TlsConfig, address: &str) -> io::Result<Secured> {
    let stream = TcpStream::connect(address)?;
    let limit = |left| {
        stream.set_read_timeout(Some(left))?;
        stream.set_write_timeout(Some(left))
    };
    let session = config.connect(address, &stream, limit, TIMEOUT)?;
    limit(TIMEOUT)?;
    Ok(Secured { stream, session })
}

/// A connection with TLS.
#[derive(Debug)]
pub struct Secured {
    /// The socket.
    pub stream: TcpStream,
    /// TLS on it.
    pub session: Session,
}

impl Read for Secured {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.session.read(&self.stream, into)
    }
}

impl Write for Secured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.session.write(&self.stream, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
