import java.net.Authenticator;
import java.net.PasswordAuthentication;
import java.nio.file.Files;
import java.nio.file.Path;
import org.eclipse.jgit.api.Git;
import org.eclipse.jgit.lfs.BuiltinLFS;
import org.eclipse.jgit.transport.SshSessionFactory;
import org.eclipse.jgit.transport.sshd.SshdSessionFactory;

/**
 * Clones with JGit's own LFS, appends "!" to a.bin, and pushes. Arguments: URL, directory.
 * QUOREPO_TOKEN is the password for HTTP.
 */
public class LfsRoundTrip {
    public static void main(String[] args) throws Exception {
        BuiltinLFS.register();
        SshSessionFactory.setInstance(new SshdSessionFactory());
        String token = System.getenv("QUOREPO_TOKEN");
        if (token != null) {
            Authenticator.setDefault(new Authenticator() {
                @Override
                protected PasswordAuthentication getPasswordAuthentication() {
                    return new PasswordAuthentication("git", token.toCharArray());
                }
            });
        }

        Path folder = Path.of(args[1]);
        try (Git git = Git.cloneRepository().setURI(args[0]).setDirectory(folder.toFile()).call()) {
            Path file = folder.resolve("a.bin");
            Files.writeString(file, Files.readString(file) + "!");
            git.add().addFilepattern("a.bin").call();
            git.commit().setMessage("Append").call();
            git.push().call();
        }
    }
}
