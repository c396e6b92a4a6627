package app;

import javax.persistence.*;

@Entity
@Table(name = "room")
public class Room {
    @Id String code;
    String name;

    public String getCode() {
        return code;
    }

    public void setName(String name) {
        this.name = name;
    }
}
