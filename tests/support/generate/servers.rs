//! Rewrites tonic's generated servers so that every unary RPC passes through
//! `regent_rpc::unary::serve`. The servers' traits and public functions are left unchanged.

/// The indentation of an arm in a server's `match` of paths, and that of a module's items.
const ARM: &str = "                ";
const ITEM: &str = "    ";

const SETTINGS: &str = "            let grpc = tonic::server::Grpc::new(crate::codec::RawCodec)
                .apply_compression_config(
                    self.accept_compression_encodings,
                    self.send_compression_encodings,
                )
                .apply_max_message_size_config(
                    self.max_decoding_message_size,
                    self.max_encoding_message_size,
                );
";

/// The generated file with short arms for unary RPCs.
pub fn rewritten(generated: &str) -> String {
    let (mut text, mut codecs) = (String::new(), String::new());
    let mut lines = generated.split_inclusive('\n');
    while let Some(line) = lines.next() {
        if line.trim() == "match req.uri().path() {" {
            text += SETTINGS;
        } else if line == "}\n" {
            text += &std::mem::take(&mut codecs);
        }
        text += line;
        if line.strip_prefix(ARM).is_some_and(|it| it.starts_with("\"/") && it.ends_with("=> {\n"))
        {
            let end = format!("{ARM}}}\n");
            let body: String = lines.by_ref().take_while(|it| **it != end).collect();
            match Unary::of(&body) {
                Some(unary) => {
                    text += &unary.call();
                    codecs += &unary.codec();
                }
                None => text += &body,
            }
            text += &end;
        }
    }
    text
}

/// The names in the arm of a unary RPC.
struct Unary {
    method: String,
    request: String,
    answer: String,
}

impl Unary {
    fn of(arm: &str) -> Option<Self> {
        let arm: String = arm.split_whitespace().collect();
        let between = |before: &str, after: &[char]| {
            Some(arm.split_once(before)?.1.split(after).next()?.to_owned())
        };
        Some(Self {
            request: between("UnaryService<", &['>', ','])?,
            answer: between("typeResponse=", &[';'])?,
            method: between("Service>::", &['('])?,
        })
    }

    fn call(&self) -> String {
        let method = &self.method;
        format!(
            "{ARM}{ITEM}let (inner, messages) = (self.inner.clone(), {method}_messages());\n\
             {ARM}{ITEM}crate::unary::serve(grpc, req, inner, messages, |it, req| it.{method}(req))\n"
        )
    }

    fn codec(&self) -> String {
        let Self { method, request, answer } = self;
        format!(
            "{ITEM}#[inline(never)]\n\
             {ITEM}fn {method}_messages() -> crate::unary::Messages<{request}, {answer}> {{\n\
             {ITEM}{ITEM}crate::unary::Messages {{ read: crate::unary::read, write: crate::unary::write }}\n\
             {ITEM}}}\n"
        )
    }
}
