//! Page requests of the simulated clients.

use dq_wire::pages::{Notification, PageRequest, PageResponse, VFS_PAGES};

use super::*;

impl Client {
    /// Returns the same client and link, for page requests instead of SQL.
    pub(crate) fn for_pages(self) -> Client {
        Client {
            vfs: VFS_PAGES,
            ..self
        }
    }

    /// Sends a page request, and passes its response to `take`.
    pub(crate) async fn call_pages<T>(
        &self,
        request: &PageRequest<'_>,
        take: impl FnOnce(PageResponse<'_>) -> T,
    ) -> Result<T, Failure> {
        let reply = self.round_trip(self.encode_pages(request)).await;
        let reply = reply.inspect_err(|failure| self.trace(|| format!("receives {failure:?}")))?;
        if let Reply::Pages(body) = &reply
            && let Ok(response) = PageResponse::decode(body)
        {
            self.trace(|| format!("receives {:.150}", format!("{response:?}")));
            return Ok(take(response));
        }
        self.report_violation(format!("a page request got the response {reply:?}"));
        self.close();
        Err(Failure::Unknown)
    }

    /// Sends a request without waiting for a response. If the link is broken, the next call finds out.
    pub(crate) fn send_pages(&self, request: &PageRequest<'_>) {
        let _ = self.send(self.encode_pages(request));
    }

    pub(crate) fn notify(&self, notification: Notification) {
        self.send_pages(&PageRequest::Notify(notification));
    }

    fn encode_pages(&self, request: &PageRequest<'_>) -> Vec<u8> {
        self.trace(|| format!("sends {:.150}", format!("{request:?}")));
        let mut bytes = Vec::new();
        request.encode(&mut bytes);
        bytes
    }
}
