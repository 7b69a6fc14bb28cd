//! The samples of one type, and the check that the type still reads and writes a recorded sample.

use data_encoding::HEXLOWER;
use memberlist_protocol::wire::native::decode_payload;
use memberlist_protocol::wire::schema::Shape;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::samples;

/// Decodes a sample as the part's type, and encodes the value again.
type Recode = fn(&[u8]) -> Result<Vec<u8>, String>;

enum Encoding {
    Binary,
    Json,
}

pub(crate) struct Part {
    pub(crate) name: &'static str,
    /// Hexadecimal digits, or JSON on one line.
    pub(crate) samples: Vec<String>,
    encoding: Encoding,
    recode: Recode,
}

impl Part {
    pub(crate) fn binary<T: Serialize + DeserializeOwned>(name: &'static str, shape: &Shape) -> Self {
        let recode: Recode = |bytes| match decode_payload::<T>(bytes) {
            Ok(value) => Ok(samples::encode(&value)),
            Err(error) => Err(error.to_string()),
        };
        let samples = samples::of(shape).iter().map(|bytes| HEXLOWER.encode(bytes)).collect();
        Self { name, samples, encoding: Encoding::Binary, recode }
    }

    pub(crate) fn json<T: Serialize + DeserializeOwned>(name: &'static str, samples: &[&str]) -> Self {
        let recode: Recode = |text| {
            let value = serde_json::from_slice::<T>(text);
            value.and_then(|value| serde_json::to_vec(&value)).map_err(|error| error.to_string())
        };
        let samples = samples.iter().map(|sample| sample.lines().map(str::trim).collect()).collect();
        Self { name, samples, encoding: Encoding::Json, recode }
    }

    pub(crate) fn check(&self, sample: &str) -> Result<(), String> {
        let recode = |bytes| (self.recode)(bytes).map_err(|why| format!("cannot be decoded: {why}"));
        let written = match self.encoding {
            Encoding::Binary => {
                let bytes = HEXLOWER.decode(sample.as_bytes()).map_err(|error| error.to_string())?;
                let written = recode(&bytes)?;
                (written != bytes).then(|| HEXLOWER.encode(&written))
            }
            Encoding::Json => {
                let parse =
                    |text: &[u8]| serde_json::from_slice::<Value>(text).map_err(|error| error.to_string());
                let written = parse(&recode(sample.as_bytes())?)?;
                (!contains(&written, &parse(sample.as_bytes())?)).then(|| written.to_string())
            }
        };
        written.map_or(Ok(()), |written| Err(format!("is now written as {written}")))
    }
}

/// Returns whether `written` equals `recorded`, except for added fields, which older releases ignore.
fn contains(written: &Value, recorded: &Value) -> bool {
    match (written, recorded) {
        (Value::Object(written), Value::Object(recorded)) => {
            recorded.iter().all(|(key, old)| written.get(key).is_some_and(|new| contains(new, old)))
        }
        (Value::Array(written), Value::Array(recorded)) => {
            written.len() == recorded.len()
                && written.iter().zip(recorded).all(|(new, old)| contains(new, old))
        }
        _ => written == recorded,
    }
}
