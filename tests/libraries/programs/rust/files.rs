//! The instructions for files.

use muster_agents::client::{File, HistoryFiles, Upload};
use muster_agents::worker::Task;
use muster_agents::{Client, Result, Value, json};

use super::{list, text};

fn as_text(content: Vec<u8>) -> Value {
    String::from_utf8(content).unwrap().into()
}

async fn attachments(task: &Task, mode: &str) -> Result<Value> {
    let mode = match mode {
        "reference" => HistoryFiles::Reference,
        "url" => HistoryFiles::Url,
        _ => HistoryFiles::Content,
    };
    let history = task.history_with(mode, None, None).await?;
    let parts = history
        .iter()
        .flat_map(|message| &message.parts)
        .filter(|part| part["type"] == "file");
    let urls: Vec<_> = parts
        .map(|part| text(&part["url"]))
        .map(|url| json!([url[..url.len().min(300)], url.len()]))
        .collect();

    let messages = history.openai();
    let texts: Vec<_> = messages
        .iter()
        .map(|message| {
            message["content"][0]
                .get("text")
                .unwrap_or(&message["content"])
        })
        .collect();
    Ok(json!({ "urls": urls, "texts": texts }))
}

pub async fn execute(task: &Task, name: &str, [a, b]: [&Value; 2]) -> Result<Value> {
    let made = || {
        Upload::bytes(
            &format!("{}-{}.txt", text(a), task.attempt()),
            format!("{} {}", text(b), task.attempt()),
        )
    };

    Ok(match name {
        "files" => json!(task.files()),
        "read" => as_text(task.read(&File::of(text(a))).await?),
        "readAll" => {
            let mut all = Vec::new();
            for file in task.files() {
                all.push(as_text(task.read(&file).await?));
            }
            all.into()
        }
        "file" => json!(task.file(made()).await?),
        "handOn" => {
            let file = task.upload(made()).await?;
            task.call(
                "script",
                json!({ "deep": [file], "options": [["readAll"]] }),
            )
            .await?
        }
        "fileUrl" => task.file_url(&task.files()[0]).await?.into(),
        "attachments" => Box::pin(attachments(task, text(a))).await?,
        other => panic!("{other}"),
    })
}

pub async fn request(muster: &Client, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match (name, text(a)) {
        ("upload", "path") => json!(muster.upload(Upload::path(text(b))).await?),
        ("upload", "bytes") => json!(
            muster
                .upload(Upload::bytes(text(c), std::fs::read(text(b))?))
                .await?
        ),
        ("upload", _) => {
            let reader = std::io::Cursor::new(std::fs::read(text(b))?);
            json!(muster.upload(Upload::stream(text(c), reader)).await?)
        }
        ("read", url) => as_text(muster.read(&File::of(url)).await?),
        ("download", url) => muster.download(&File::of(url), text(b)).await?.into(),
        ("fileUrl", url) => muster.file_url(&File::of(url)).await?.into(),
        ("attach", said) => {
            let submission = muster
                .submit("script", said)
                .field("options", c["options"].clone());
            let submission = c["conversation"]
                .as_str()
                .into_iter()
                .fold(submission, |it, name| it.conversation(name));
            list(b)
                .iter()
                .fold(submission, |it, file| it.file(&File::from(file.clone())))
                .await?
                .result()
                .await?
        }
        other => panic!("{other:?}"),
    })
}
