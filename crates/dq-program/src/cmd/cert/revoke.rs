//! `dq-server cert revoke`: maintains the CA's certificate revocation list.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use clap::Args;
use dq_os::file::Replacement;
use dq_tls::Revocations;
use jiff::Timestamp;
use rcgen::{
    CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::CertificateRevocationListDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::{AUTHORITY, Files};
use crate::Result;
use crate::files::at;

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// Certificate files, with or without .crt. Give none to create an empty list.
    #[arg(value_name = "FILE")]
    certificates: Vec<PathBuf>,
    /// Directory that contains ca.crt and ca.key.
    #[arg(long, value_name = "DIR", default_value = ".")]
    ca: PathBuf,
}

impl Revoke {
    pub(super) fn run(&self) -> Result<()> {
        let ca = Files::new(&self.ca, "ca");
        let issuer = ca.issuer()?;
        // Two concurrent commands would each drop the other's additions.
        let lock = File::open(&ca.key).and_then(|key| key.lock().map(|()| key));
        let _lock = lock.map_err(|error| at(&ca.key, &error))?;

        let list = ca.cert.with_extension("crl");
        let mut revoked = Revocations::from_authorities(&ca.cert)?;
        if !matches!(fs::symlink_metadata(&list), Err(error) if error.kind() == io::ErrorKind::NotFound)
        {
            revoked = revoked.union(Revocations::from_files(&list, &ca.cert)?);
        }
        let mut report = String::new();
        for file in self.certificates.iter().map(|name| certificate_file(name)) {
            report += &if revoked.add(&file, &ca.cert)? {
                format!("revoked {}\n", file.display())
            } else {
                format!("{} was already revoked\n", file.display())
            };
        }
        let pem = parameters(&revoked).signed_by(&issuer)?.pem()?;

        let is_accepted = |new: &Path| {
            if Revocations::from_files(new, &ca.cert).is_err() {
                let (cert, key) = (ca.cert.display(), ca.key.display());
                bail!("{cert} and {key} are not a CA that `dq-server cert ca` has created");
            }
            Ok(())
        };
        let authorities = fs::read_to_string(&ca.cert).map_err(|error| at(&ca.cert, &error))?;
        replace(&list, &pem, is_accepted)?;
        let (cert, list, count) = (ca.cert.display(), list.display(), revoked.serials().count());
        // Not every program accepts a list among the certificates.
        if count == 0 {
            return Ok(writeln!(io::stdout(), "wrote {list}, with 0 revoked")?);
        }
        replace(&ca.cert, &(without_own_lists(&authorities) + &pem), |_| {
            Ok(())
        })?;
        writeln!(
            io::stdout(),
            "{report}wrote {cert}, with {count} revoked: copy it to every node and client. For --tls-crl, {list} has the same list"
        )?;
        Ok(())
    }
}

/// Accepts the NAME that a certificate was created with in place of NAME.crt.
fn certificate_file(name: &Path) -> PathBuf {
    let mut with_extension = name.as_os_str().to_owned();
    with_extension.push(".crt");
    let with_extension = PathBuf::from(with_extension);
    if !name.is_file() && with_extension.is_file() {
        with_extension
    } else {
        name.to_owned()
    }
}

fn parameters(revoked: &Revocations) -> CertificateRevocationListParams {
    let since_1970 = Timestamp::now().as_duration().unsigned_abs();
    let now = date_time_ymd(1970, 1, 1) + since_1970;
    let entry = |serial| RevokedCertParams {
        serial_number: SerialNumber::from_slice(serial),
        revocation_time: now,
        reason_code: None,
        invalidity_date: None,
    };
    CertificateRevocationListParams {
        this_update: now,
        // The list is only reissued when it changes.
        next_update: date_time_ymd(9999, 12, 31),
        crl_number: (since_1970.as_micros() as u64).into(),
        issuing_distribution_point: None,
        revoked_certs: revoked.serials().map(entry).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    }
}

/// Returns a CAs' file without the lists that the new one replaces. Those of other people's CAs stay.
fn without_own_lists(mut text: &str) -> String {
    const END: &str = "-----END X509 CRL-----";
    let mut kept = String::new();
    while let Some(start) = text.find("-----BEGIN X509 CRL-----")
        && let Some(length) = text[start..].find(END)
    {
        let (before, rest) = text.split_at(start);
        let (block, after) = rest.split_at(length + END.len());
        let is_own =
            CertificateRevocationListDer::from_pem_slice(block.as_bytes()).is_ok_and(|list| {
                list.windows(AUTHORITY.len())
                    .any(|it| it == AUTHORITY.as_bytes())
            });
        kept.extend([before, if is_own { "" } else { block }]);
        text = after;
    }
    (kept + text).trim_end().to_owned() + "\n"
}

/// Replaces a file in one step, since a node may be watching it. `check` gets the new file first.
fn replace(path: &Path, text: &str, check: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    // A link may lead to the file that a node reads.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let failed = |error| at(&path, &error);
    let new = Replacement::write(&path, text.as_bytes(), 0o666).map_err(failed)?;
    if let Ok(old) = fs::metadata(&path) {
        // Only root can give a file away, and any other user only to one of their groups.
        let _ = chown(new.path(), None, Some(old.gid()));
        let _ = chown(new.path(), Some(old.uid()), None);
        fs::set_permissions(new.path(), old.permissions()).map_err(failed)?;
    }
    check(new.path())?;
    Ok(new.commit().map_err(failed)?)
}
